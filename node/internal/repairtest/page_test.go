package repairtest

import (
	"maps"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
)

const pagePath = "../../../docs/design/repairs.md"

// The words in the cells. The page defines them.
const (
	kept, dropped, listed  = "kept", "dropped", "listed"
	holds, named, warned   = "holds", "named", "warned"
	refused, lost, ignored = "refused", "lost", "ignored"
)

// A pageTable has the cells of a table in the page, by the row's first cell and then by the column's heading.
type pageTable map[string]map[string]string

// readTable returns the page's table whose first column has the given heading.
func readTable(t *testing.T, heading string) pageTable {
	page, err := os.ReadFile(pagePath)
	clustertest.Must(t, err)
	split := func(line string) []string {
		return strings.Split(strings.NewReplacer("`", "", "*", "").Replace(strings.Trim(line, "| ")), " | ")
	}
	for paragraph := range strings.SplitSeq(string(page), "\n\n") {
		lines := strings.Split(strings.TrimSpace(paragraph), "\n")
		columns := split(lines[0])
		if columns[0] != heading {
			continue
		}
		table := pageTable{}
		for _, line := range lines[2:] {
			cells := split(line)
			if len(cells) != len(columns) || table[cells[0]] != nil {
				t.Fatalf("%s: malformed or repeated row: %s", pagePath, line)
			}
			table[cells[0]] = map[string]string{}
			for i, column := range columns {
				table[cells[0]][column] = cells[i]
			}
		}
		return table
	}
	t.Fatalf("%s has no table whose first column is %q", pagePath, heading)
	return nil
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
	for heading, want := range map[string][]string{"kind": kindNames, "later change": changeNames} {
		slices.Sort(want)
		if got := slices.Sorted(maps.Keys(readTable(t, heading))); !slices.Equal(got, want) {
			t.Errorf("%s: the table of each %s has the rows\n%q, want\n%q", pagePath, heading, got, want)
		}
	}
}

func TestProceduresDoWhatThePageStates(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	recordTable, changeTable := readTable(t, "kind"), readTable(t, "later change")
	for _, p := range procedures {
		// A refusal would hide every other outcome, so each change that causes one is tried in a cluster of its own.
		var accepted []change
		for _, c := range changes {
			if changeTable[c.name][p.name] != refused {
				accepted = append(accepted, c)
				continue
			}
			runInBubble(t, p.name+" after "+c.name, func(t *testing.T) {
				_, err := p.run(newFixture(t, p, []change{c}))
				if err == nil || !strings.Contains(err.Error(), c.refusal) {
					t.Errorf("got %v, want a refusal with %q", err, c.refusal)
				}
			})
		}

		runInBubble(t, p.name, func(t *testing.T) {
			f := newFixture(t, p, accepted)
			r, err := p.run(f)
			clustertest.Must(t, err)
			t.Logf("output:\n%s", strings.Join(r.output, "\n"))
			checkCell := func(table pageTable, row, got string) {
				if want := table[row][p.name]; got != want {
					t.Errorf("%s: got %q, but the page has %q", row, got, want)
				}
			}
			for _, kind := range allKinds() {
				checkCell(recordTable, kind.String(), probes[kind].outcome(f, r))
			}
			for _, c := range accepted {
				checkCell(changeTable, c.name, c.outcome(f, r))
			}
			for _, command := range f.commandsIn(r.output) {
				if !slices.ContainsFunc(accepted, func(c change) bool { return c.isRepeatedBy(command) }) {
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
