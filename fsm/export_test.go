package fsm

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
)

// For the test that fsm/DESIGN.md names every field.
type (
	RequestRow = request
	Message    = message
)

// NewBody lets tests find every kind.
func NewBody(kind Kind) Body { return newBody(kind) }

// HashRow lets a test check which parts of a row count for the digest.
func HashRow(r *RequestRow) dkek.Hash { return hashRow(r, new(bytes.Buffer)) }

// KeyTypeRow returns what the state knows of a key type; the version is 0 if it knows nothing.
func KeyTypeRow(keyType hsm.KeyType) (since uint64, curveOID string) {
	return keyTypes[keyType].since, keyTypes[keyType].oid
}

// PostponeKeyType lets a key type come with another command version, until the end of a test that is not parallel.
func PostponeKeyType(t *testing.T, keyType hsm.KeyType, since uint64) {
	row := keyTypes[keyType]
	t.Cleanup(func() { keyTypes[keyType] = row })
	keyTypes[keyType] = keyTypeRow{since, row.oid}
}

// PolicyFacts is how many facts an audit record has about a policy.
func PolicyFacts() int { return len(Policy{}.facts()) }

// CheckDerived compares the lists and the census of a state with those that its rows give when they are read anew.
func CheckDerived(v *View) error {
	listed, counter := map[string]string{}, newCensusBuilder()
	for table := Table(1); table <= lastTable; table++ {
		if table != TableRequests && table != TableAudit {
			for r := range each[row](v, table, byKey, "") {
				counter.read(r)
				for _, entry := range entriesOf(r) {
					listed[entry] = r.key()
				}
			}
		}
	}
	got := map[string]string{}
	for entry, x := range v.tables.from(tableLists, byKey, "") {
		got[string(entry)] = string(x.packed)
	}
	if !maps.Equal(got, listed) {
		return fmt.Errorf("the lists have %q, want %q", got, listed)
	}
	if got, want := v.census, counter.finish(); got.keys != want.keys || !maps.Equal(got.classes, want.classes) || !maps.Equal(got.many, want.many) {
		return fmt.Errorf("the census is %+v, want %+v", got, want)
	}
	return nil
}

// AddLiveKeys lets a state believe that it has more keys.
func AddLiveKeys(v *View, more int) { v.census.keys += more }

// HasEffect reports whether the row of a kind has an effect with this audit action.
func HasEffect(kind Kind, action string) bool {
	return slices.ContainsFunc(kinds[kind].effects, func(e *effect) bool { return slices.Contains(e.actions, action) })
}

// VersionsToSearch counts the versions that the next search for generated ones reads.
func VersionsToSearch(v *View) int { return v.tables[TableVersions][byKey].toSearch() }

func (n *tree) toSearch() (count int) {
	if n.allImported.Load() {
		return 0
	} else if n.children == nil {
		return n.page.count()
	}
	for _, child := range n.children {
		count += child.toSearch()
	}
	return count
}
