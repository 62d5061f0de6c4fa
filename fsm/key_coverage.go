package fsm

import (
	"bytes"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// Coverage lists the nodes whose devices hold a version. Its change key is a [Version]'s.
type Coverage struct {
	Key      KeyID     `cbor:"1,keyasint"`
	N        uint64    `cbor:"2,keyasint"`
	Holdings []Holding `cbor:"3,keyasint"` // ascending by node, at least one
}

// Holding says that a node's device held a version at a place in the log. It counts
// while the node is a member whose device was not emptied since. So the replacement
// of a device is recorded once, however many keys the device held: a member that
// alternates between two serials does not cause a pass over all keys.
type Holding struct {
	Node  dkek.NodeID `cbor:"1,keyasint"`
	Index uint64      `cbor:"2,keyasint"`
}

func (*Coverage) table() Table         { return TableCoverage }
func (c *Coverage) primaryKey() string { return versionRowKey(c.Key, c.N) }

func compareNodeIDs(a, b dkek.NodeID) int { return bytes.Compare(a[:], b[:]) }

// holdingsValidAfter is the place in the log after which a member's holdings count.
func (m *Member) holdingsValidAfter() uint64 { return max(m.Added, m.Emptied) }

// recordedHoldings returns all holdings in a version's row.
func (v *View) recordedHoldings(ref VersionRef) []Holding {
	if c, ok := getRow[*Coverage](v, TableCoverage, versionRowKey(ref.Key, ref.N)); ok {
		return c.Holdings
	}
	return nil
}

// validHoldings returns the holdings of a version that count.
func (v *View) validHoldings(id KeyID, n uint64) []Holding {
	all := v.recordedHoldings(VersionRef{Key: id, N: n})
	holds := make([]Holding, 0, len(all)+1) // room for the one that cover adds
	for _, h := range all {
		if m, ok := v.Member(h.Node); ok && h.Index > m.holdingsValidAfter() {
			holds = append(holds, h)
		}
	}
	return holds
}

func findHolding(holds []Holding, node dkek.NodeID) (int, bool) {
	return slices.BinarySearchFunc(holds, node, func(h Holding, node dkek.NodeID) int { return compareNodeIDs(h.Node, node) })
}

// addCoverage records that a node's device holds a version.
func (t *txn) addCoverage(ref VersionRef, node dkek.NodeID) {
	holds := t.validHoldings(ref.Key, ref.N)
	if at, found := findHolding(holds, node); !found {
		t.putRow(&Coverage{Key: ref.Key, N: ref.N, Holdings: slices.Insert(holds, at, Holding{Node: node, Index: t.logIndex})})
	}
}

// removeCoverage records that a node's device does not hold a version.
func (t *txn) removeCoverage(ref VersionRef, node dkek.NodeID) {
	holds := t.validHoldings(ref.Key, ref.N)
	at, found := findHolding(holds, node)
	switch {
	case found && len(holds) == 1:
		t.removeRow(&Coverage{Key: ref.Key, N: ref.N})
	case found:
		t.putRow(&Coverage{Key: ref.Key, N: ref.N, Holdings: slices.Delete(holds, at, at+1)})
	}
}

// Coverage returns the nodes whose devices hold a version, ascending.
func (v *View) Coverage(id KeyID, n uint64) []dkek.NodeID {
	var nodes []dkek.NodeID
	for _, h := range v.validHoldings(id, n) {
		nodes = append(nodes, h.Node)
	}
	return nodes
}

// VersionsPerNode counts the versions that each node's device holds.
func (v *View) VersionsPerNode() map[dkek.NodeID]int {
	counts := make(map[dkek.NodeID]int)
	for class, count := range v.Census() {
		for id := range class.Holders() {
			counts[id] += count
		}
	}
	return counts
}

// Cover says which versions a node's device holds and has proven, and which it does
// not hold any more. It skips versions that were destroyed meanwhile.
type Cover struct {
	Node   dkek.NodeID  `cbor:"1,keyasint"`
	Serial string       `cbor:"2,keyasint"` // of the device
	Add    []VersionRef `cbor:"3,keyasint,omitempty"`
	Drop   []VersionRef `cbor:"4,keyasint,omitempty"`
}

func (*Cover) Kind() Kind { return KindCover }

func (b *Cover) apply(t *txn) (Value, *Error) {
	if err := t.requireNode(b.Node); err != nil {
		return Value{}, err
	}
	refs := slices.Concat(b.Add, b.Drop)
	if err := validateVersionRefs(refs); err != nil {
		return Value{}, err
	}
	if err := t.checkReportedDevice(b.Node, b.Serial); err != nil {
		return Value{}, err
	}
	live, spare := make([]VersionRef, 0, len(b.Add)), new(Version)
	for i, ref := range refs {
		version := t.borrowVersion(ref, spare)
		if version == nil {
			return Value{}, refuse(NotFound, "no version %d of key %v", ref.N, ref.Key)
		}
		if i < len(b.Add) && version.State.Live() {
			live = append(live, ref)
		}
	}
	if t.validateOnly {
		return Value{}, nil
	}
	for _, ref := range live {
		t.addCoverage(ref, b.Node)
	}
	for _, ref := range b.Drop {
		t.removeCoverage(ref, b.Node)
	}
	return Value{}, nil
}

// CoverReset says that a node's device was wiped: it holds nothing.
type CoverReset struct {
	Node   dkek.NodeID `cbor:"1,keyasint"`
	Serial string      `cbor:"2,keyasint"`
}

func (*CoverReset) Kind() Kind { return KindCoverReset }

func (b *CoverReset) apply(t *txn) (Value, *Error) {
	if err := t.requireNode(b.Node); err != nil {
		return Value{}, err
	}
	if err := t.checkReportedDevice(b.Node, b.Serial); err != nil {
		return Value{}, err
	}
	next := *t.proposer()
	next.Emptied = t.logIndex
	t.putRow(&next)
	t.audit("device wiped", next.Name, b.Serial, newAttrs("serial", b.Serial))
	return Value{}, nil
}
