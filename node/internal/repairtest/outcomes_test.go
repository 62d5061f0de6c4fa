package repairtest

import (
	"maps"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
)

// recordOutcomes states whether a cluster has each kind of record after each procedure. A rehearsal changes nothing, so
// its column states whether its report lists the record. An import is into a cluster that shares only the DKEK.
const recordOutcomes = `
| kind | record | restore | going back | host | rehearsal | import |
|---|---|---|---|---|---|---|
| cluster | the policy | kept | kept | kept | listed | dropped |
| members | a member that is not declared lost | kept | kept | kept | ignored | dropped |
| removed | a removed member's node key | kept | kept | kept | ignored | dropped |
| changes | the history of the members | kept | kept | kept | ignored | dropped |
| tokens | a join token | dropped | dropped | dropped | ignored | dropped |
| clients | a client | kept | kept | kept | listed | dropped |
| governs | a removed operator's key | kept | kept | kept | ignored | dropped |
| sharings | a sharing of the DKEK | kept | kept | kept | ignored | dropped |
| ceremonies | a closed ceremony | kept | kept | kept | ignored | dropped |
| keys | a key | kept | kept | kept | listed | kept |
| versions | a live key version | kept | kept | kept | listed | kept |
| tombstones | that a key version was destroyed | kept | kept | kept | ignored | dropped |
| coverage | that a member's device holds a version | kept | kept | kept | ignored | dropped |
| aborts | an object that a device has yet to delete | dropped | dropped | dropped | ignored | dropped |
| requests | a result that a retry would receive | kept | kept | kept | ignored | dropped |
| audit | an audit record | kept | kept | kept | ignored | dropped |
| rules | an approval rule | kept | kept | kept | listed | dropped |
| former devices | a lost device | kept | kept | kept | ignored | kept |
| certificates | a key's certificate | kept | kept | kept | ignored | kept |
| issuers | the chain of that certificate | kept | kept | kept | ignored | kept |
| schedules | a rotation schedule | kept | kept | kept | ignored | kept |
| attestations | a device's statement about a key | kept | kept | kept | ignored | kept |
| removed clients | a removed client | kept | kept | kept | ignored | dropped |
| inherited | a record from an earlier rebuild | kept | kept | kept | ignored | dropped |
| encryptions | the count of a version's encryptions | kept | kept | kept | ignored | dropped |
| CAs | the summary of a CA's records | kept | kept | kept | ignored | dropped |
| issued certificates | a certificate that a CA has issued | kept | kept | kept | ignored | dropped |
| revocations | a certificate's revocation | kept | kept | kept | ignored | dropped |
| CRLs | the number of a CA's last CRL | kept | kept | kept | ignored | dropped |`

// changeOutcomes states what each procedure does with a change that is only in a newer backup:
//
//   - holds: the change stays in effect.
//   - named: the output ends with a command that repeats the change.
//   - warned: the output only describes the change.
//   - lost: the change is undone without a warning.
//   - ignored: a rehearsal only names the newer backup.
const changeOutcomes = `
| later change | restore | going back | host | rehearsal | import |
|---|---|---|---|---|---|
| the policy is made stricter | holds | holds | holds | ignored | lost |
| an operator is removed | holds | holds | holds | ignored | holds |
| a member is removed | holds | holds | holds | ignored | holds |
| a node key is rotated | holds | holds | holds | ignored | holds |
| a join token is revoked | holds | holds | holds | ignored | holds |
| an open ceremony is denied | holds | holds | holds | ignored | holds |
| a client is removed | holds | holds | holds | ignored | holds |
| a client is restricted | holds | holds | holds | ignored | holds |
| a device is recorded as lost | holds | holds | holds | ignored | warned |
| a key is created | holds | holds | holds | ignored | warned |
| a key is rotated | holds | holds | holds | ignored | warned |
| a key is restricted to clients | holds | holds | holds | ignored | holds |
| a key gets an approval rule | holds | holds | holds | ignored | warned |
| a key is disabled | holds | holds | holds | ignored | holds |
| a key is destroyed | holds | warned | holds | ignored | warned |
| a deletion is cancelled | holds | holds | holds | ignored | holds |
| a certificate is removed | holds | lost | holds | ignored | lost |
| a certificate is revoked | holds | holds | holds | ignored | warned |
| a rotation is scheduled | holds | lost | holds | ignored | lost |
| the DKEK is replaced | holds | holds | holds | warned | warned |`

// The words in the cells.
const (
	kept, dropped, listed = "kept", "dropped", "listed"
	holds, named, warned  = "holds", "named", "warned"
	lost, ignored         = "lost", "ignored"
)

// A outcomeTable has the cells of a table, by the row's first cell and then by the column's heading.
type outcomeTable map[string]map[string]string

func parseTable(t *testing.T, text string) outcomeTable {
	split := func(line string) []string { return strings.Split(strings.Trim(line, "| "), " | ") }
	lines := strings.Split(strings.TrimSpace(text), "\n")
	columns, table := split(lines[0]), outcomeTable{}
	for _, line := range lines[2:] {
		cells := split(line)
		if len(cells) != len(columns) || table[cells[0]] != nil {
			t.Fatalf("malformed or repeated row: %s", line)
		}
		table[cells[0]] = map[string]string{}
		for i, column := range columns {
			table[cells[0]][column] = cells[i]
		}
	}
	return table
}

// allKinds returns the tables of the state, including any that is added later.
func allKinds() (kinds []fsm.Table) {
	for kind := fsm.TableCluster; !strings.HasPrefix(kind.String(), "table "); kind++ { // an unknown one has no name
		kinds = append(kinds, kind)
	}
	return kinds
}

func TestEveryKindOfRecordHasItsRow(t *testing.T) {
	var kindNames, changeNames []string
	for _, kind := range allKinds() {
		kindNames = append(kindNames, kind.String())
		if probes[kind].isIn == nil {
			t.Errorf("records_test.go has no probe for the table %q", kind)
		}
	}
	for _, c := range changes {
		changeNames = append(changeNames, c.name)
	}
	for text, want := range map[string][]string{recordOutcomes: kindNames, changeOutcomes: changeNames} {
		slices.Sort(want)
		if got := slices.Sorted(maps.Keys(parseTable(t, text))); !slices.Equal(got, want) {
			t.Errorf("the table has the rows\n%q, want\n%q", got, want)
		}
	}
}

func TestProceduresDoWhatTheTablesState(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	recordTable, changeTable := parseTable(t, recordOutcomes), parseTable(t, changeOutcomes)
	for _, p := range procedures {
		runInBubble(t, p.name, func(t *testing.T) {
			f := newFixture(t, p, changes)
			r, err := p.run(f)
			clustertest.Must(t, err)
			t.Logf("output:\n%s", strings.Join(r.output, "\n"))
			checkCell := func(table outcomeTable, row, got string) {
				if want := table[row][p.name]; got != want {
					t.Errorf("%s: got %q, but the table has %q", row, got, want)
				}
			}
			for _, kind := range allKinds() {
				checkCell(recordTable, kind.String(), probes[kind].outcome(f, r))
			}
			for _, c := range changes {
				checkCell(changeTable, c.name, c.outcome(f, r))
			}
			for _, command := range f.commandsIn(r.output) {
				if !slices.ContainsFunc(changes, func(c change) bool { return c.isRepeatedBy(command) }) {
					t.Errorf("no later change calls for the command %s", command)
				}
			}
		})
	}
}

func runInBubble(t *testing.T, name string, test func(*testing.T)) {
	t.Run(name, func(t *testing.T) {
		t.Parallel()
		synctest.Test(t, test)
	})
}
