package fsm

import (
	"bytes"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// Coverage is the replicated record of which devices hold which key versions. Each node reports
// the contents of its own device with the Cover command.
//
// When a device is wiped or replaced, it loses all its keys at once. Updating every row would take
// a pass over all keys, which a member could trigger repeatedly by alternating between two serial
// numbers. Instead, each Holding (one device's entry in a row) carries the log index at which it was
// recorded. Member.Emptied is the index at which the member's device was last wiped or replaced.
// Holdings up to that index are stale. They are ignored, and dropped when their row is next written.

// Coverage is the row that lists the nodes whose devices hold one key version. A [Change]
// identifies the row in the same way as that of the [Version].
type Coverage struct {
	Key      KeyID     `cbor:"1,keyasint"`
	N        uint64    `cbor:"2,keyasint"` // version number
	Holdings []Holding `cbor:"3,keyasint"` // sorted by node; not empty, but may all be stale
}

// Holding records that a node's device held a version. It is valid as long as the node remains a
// member and its device is neither wiped nor replaced.
type Holding struct {
	Node  dkek.NodeID `cbor:"1,keyasint"`
	Index uint64      `cbor:"2,keyasint"` // log index at which the holding was recorded
}

func (*Coverage) table() Table         { return TableCoverage }
func (c *Coverage) primaryKey() string { return versionRowKey(c.Key, c.N) }

func compareNodeIDs(a, b dkek.NodeID) int { return bytes.Compare(a[:], b[:]) }

// holdingsValidAfter returns the log index at which m joined or its device was last emptied,
// whichever is later. Only holdings with a higher index are valid.
func (m *Member) holdingsValidAfter() uint64 { return max(m.Added, m.Emptied) }

// recordedHoldings returns all holdings of a version, including stale ones.
func (v *View) recordedHoldings(ref VersionRef) []Holding {
	if coverage, ok := getRow[*Coverage](v, TableCoverage, versionRowKey(ref.Key, ref.N)); ok {
		return coverage.Holdings
	}
	return nil
}

// validHoldings returns the valid holdings of version n of a key, sorted by node. The result is a
// new slice, which the caller may modify.
func (v *View) validHoldings(id KeyID, n uint64) []Holding {
	recorded := v.recordedHoldings(VersionRef{Key: id, N: n})
	valid := make([]Holding, 0, len(recorded)+1) // addCoverage inserts one more
	for _, holding := range recorded {
		if member, ok := v.Member(holding.Node); ok && holding.Index > member.holdingsValidAfter() {
			valid = append(valid, holding)
		}
	}
	return valid
}

// findHolding searches sorted holdings for that of node. It returns the position at which the
// holding is or would be inserted, and whether it was found.
func findHolding(holdings []Holding, node dkek.NodeID) (int, bool) {
	return slices.BinarySearchFunc(holdings, node, func(holding Holding, node dkek.NodeID) int {
		return compareNodeIDs(holding.Node, node)
	})
}

// addCoverage records that node's device holds a version, unless that is already recorded.
func (t *txn) addCoverage(ref VersionRef, node dkek.NodeID) {
	holdings := t.validHoldings(ref.Key, ref.N)
	i, found := findHolding(holdings, node)
	if found {
		return
	}
	holdings = slices.Insert(holdings, i, Holding{Node: node, Index: t.logIndex})
	t.putRow(&Coverage{Key: ref.Key, N: ref.N, Holdings: holdings})
}

// removeCoverage records that node's device no longer holds a version. If that was the last valid
// holding, it removes the row.
func (t *txn) removeCoverage(ref VersionRef, node dkek.NodeID) {
	holdings := t.validHoldings(ref.Key, ref.N)
	i, found := findHolding(holdings, node)
	switch {
	case found && len(holdings) == 1:
		t.removeRow(&Coverage{Key: ref.Key, N: ref.N})
	case found:
		t.putRow(&Coverage{Key: ref.Key, N: ref.N, Holdings: slices.Delete(holdings, i, i+1)})
	}
}

// Coverage returns the nodes whose devices hold version n of a key, in ascending order.
func (v *View) Coverage(id KeyID, n uint64) []dkek.NodeID {
	var nodes []dkek.NodeID
	for _, holding := range v.validHoldings(id, n) {
		nodes = append(nodes, holding.Node)
	}
	return nodes
}

// VersionsPerNode returns the number of versions that each node's device holds. It uses the
// precomputed counts of [View.Census], and does not scan the versions. The census groups versions
// into classes by their properties, which include the nodes whose devices hold them.
func (v *View) VersionsPerNode() map[dkek.NodeID]int {
	counts := make(map[dkek.NodeID]int)
	for class, count := range v.Census() {
		for id := range class.Holders() {
			counts[id] += count
		}
	}
	return counts
}

// Cover is the command with which a node reports changes to the key versions in its device.
type Cover struct {
	Node   dkek.NodeID `cbor:"1,keyasint"`
	Serial string      `cbor:"2,keyasint"` // serial number of the node's device

	// Add lists versions that the node has loaded into the device and tested. Those that have been
	// destroyed in the meantime are skipped.
	Add []VersionRef `cbor:"3,keyasint,omitempty"`

	// Drop lists versions that the device no longer holds.
	Drop []VersionRef `cbor:"4,keyasint,omitempty"`
}

// Kind implements [Body].
func (*Cover) Kind() Kind { return KindCover }

func (b *Cover) apply(t *txn) (Value, *Error) {
	if err := t.requireNode(b.Node); err != nil {
		return Value{}, err
	}
	if err := validateVersionRefs(slices.Concat(b.Add, b.Drop)); err != nil {
		return Value{}, err
	}
	if err := t.checkReportedDevice(b.Node, b.Serial); err != nil {
		return Value{}, err
	}

	// This command is frequent, so borrowVersion decodes each row into scratch instead of allocating.
	scratch := new(Version)
	toAdd := make([]VersionRef, 0, len(b.Add))
	for _, ref := range b.Add {
		version := t.borrowVersion(ref, scratch)
		if version == nil {
			return Value{}, refuse(NotFound, "version %d of key %v does not exist", ref.N, ref.Key)
		}
		if version.State.Live() { // not destroyed
			toAdd = append(toAdd, ref)
		}
	}
	for _, ref := range b.Drop {
		if version := t.borrowVersion(ref, scratch); version == nil {
			return Value{}, refuse(NotFound, "version %d of key %v does not exist", ref.N, ref.Key)
		}
	}
	if t.validateOnly {
		return Value{}, nil // a dry run can stop here, because nothing below can fail
	}

	for _, ref := range toAdd {
		t.addCoverage(ref, b.Node)
	}
	for _, ref := range b.Drop {
		t.removeCoverage(ref, b.Node)
	}
	return Value{}, nil
}

// CoverReset is the command with which a node reports that its device was wiped. It makes all of
// the node's holdings stale.
type CoverReset struct {
	Node   dkek.NodeID `cbor:"1,keyasint"`
	Serial string      `cbor:"2,keyasint"` // serial number of the node's device
}

// Kind implements [Body].
func (*CoverReset) Kind() Kind { return KindCoverReset }

func (b *CoverReset) apply(t *txn) (Value, *Error) {
	if err := t.requireNode(b.Node); err != nil {
		return Value{}, err
	}
	if err := t.checkReportedDevice(b.Node, b.Serial); err != nil {
		return Value{}, err
	}

	member := *t.proposer() // requireNode has checked that this is b.Node
	member.Emptied = t.logIndex
	t.putRow(&member)
	t.audit("device wiped", member.Name, b.Serial, newAttrs("serial", b.Serial))
	return Value{}, nil
}
