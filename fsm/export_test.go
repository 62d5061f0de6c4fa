package fsm

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"maps"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
)

// For the test that fsm/FORMAT.md names every field.
type (
	RequestRow = requestRow
	Message    = commandMessage
)

// For the tests of what old command versions allow.
const (
	ApproversSince       = approversSince
	ClientAuthSince      = clientAuthSince
	ExtendedNamesSince   = extendedNamesSince
	FetchersSince        = fetchersSince
	KeyPolicyChangeSince = keyPolicyChangeSince
	LoginOptionsSince    = loginOptionsSince
	PrehashedSince       = prehashedSince
	RequireAuditSince    = requireAuditSince
	SoleEscrowSince      = soleEscrowSince
	VersionRangesSince   = versionRangesSince
	WorkloadsSince       = workloadsSince
)

// NewBody lets tests find every kind.
func NewBody(kind Kind) Body { return newBody(kind) }

// HashRow lets a test check which parts of a row count for the digest.
func HashRow(r *RequestRow) dkek.Hash { return hashRow(r, new(bytes.Buffer)) }

// KeyTypeRow returns what the state knows of a key type; the version is 0 if it knows nothing.
func KeyTypeRow(keyType hsm.KeyType) (since uint64, curveOID string) {
	return keyTypes[keyType].minVersion, keyTypes[keyType].oid
}

// PostponeKeyType lets a key type come with another command version, until the end of a test that is not parallel.
func PostponeKeyType(t *testing.T, keyType hsm.KeyType, since uint64) {
	row := keyTypes[keyType]
	t.Cleanup(func() { keyTypes[keyType] = row })
	keyTypes[keyType] = keyTypeInfo{since, row.oid}
}

// PolicyFacts is how many facts an audit record has about a policy.
func PolicyFacts() int { return len(Policy{}.auditAttrs()) }

// CheckDerived compares the lists and the census of a state with those that its rows give when they are read anew.
func CheckDerived(v *View) error {
	listed, counter := map[string]string{}, newVersionCountsBuilder()
	for table := Table(1); table <= lastTable; table++ {
		if table != TableRequests && table != TableAudit {
			for r := range scanRows[row](v, table, byPrimaryKey, "") {
				counter.addRow(r)
				if key, ok := r.(*Key); ok && v.uncertifiedKey(key.ID) != nil {
					listed[indexUncertifiedKeys+string(key.ID[:])] = key.Name
				}
				for _, entry := range indexKeysOf(r) {
					listed[entry] = r.primaryKey()
				}
			}
		}
	}
	got := map[string]string{}
	for entry, x := range v.tables.scanFrom(tableIndexes, byPrimaryKey, "") {
		got[string(entry)] = string(x.packed)
	}
	if !maps.Equal(got, listed) {
		return fmt.Errorf("the lists have %q, want %q", got, listed)
	}
	if got, want := v.versionCounts, counter.finish(); got.liveKeys != want.liveKeys || !maps.Equal(got.byClass, want.byClass) ||
		!maps.Equal(got.nearLimit, want.nearLimit) {
		return fmt.Errorf("the census is %+v, want %+v", got, want)
	}
	return nil
}

// AddLiveKeys lets a state believe that it has more keys.
func AddLiveKeys(v *View, more int) { v.versionCounts.liveKeys += more }

// HasEffect reports whether the row of a kind has an effect with this audit action.
func HasEffect(kind Kind, action string) bool {
	return slices.ContainsFunc(kindSpecs[kind].effects, func(e *lastingEffect) bool { return slices.Contains(e.auditActions, action) })
}

// VersionsToSearch counts the versions that the next search for generated ones reads.
func VersionsToSearch(v *View) int { return v.tables[TableVersions][byPrimaryKey].toSearch() }

func (n *btreeNode) toSearch() (count int) {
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

// WithRow returns a copy of a state in which one row is added or replaced, without any check.
func WithRow(v *View, r row) *View {
	t := newTxn(v, v.Index(), Command{})
	t.putRow(r)
	return t.commit()
}

// Row is the type of the rows that WithRow accepts.
type Row = row

// WithoutRow returns a copy of a state in which one row is removed, without any check.
func WithoutRow(v *View, r row) *View {
	t := newTxn(v, v.Index(), Command{})
	t.removeRow(r)
	return t.commit()
}

// WithDigestOf returns a copy of v that has the digest of other, as if the sums of their rows collided.
func WithDigestOf(v, other *View) *View {
	colliding := *v
	colliding.meta = other.meta
	return &colliding
}

// WithAuditRecords returns a copy of a state that has n more audit records.
func WithAuditRecords(v *View, n int) *View {
	t := newTxn(v, v.Index(), Command{})
	for range n {
		t.appendAuditRecord("key labels", "k", "")
	}
	return t.commit()
}

// Digest returns the digest of the current state. See [View.Digest].
func (m *Machine) Digest() dkek.Hash { return m.State().Digest() }

// WidensAccess assumes a time in the far future, so that any ValidFor counts as postponing an existing expiry.
func (b *ClientSet) WidensAccess(v *View) bool { return b.widensAccessAt(v, expiryUpperBound) }

// HasInheritedExactly reports whether a state has inherited these batches, and no others.
func HasInheritedExactly(v *View, batches [][]byte) bool {
	stored, want := map[dkek.Hash]bool{}, map[dkek.Hash]bool{}
	for batch := range v.inheritedBatches() {
		stored[batch.Hash] = true
	}
	for _, batch := range batches {
		want[sha256.Sum256(batch)] = true
	}
	return maps.Equal(stored, want)
}
