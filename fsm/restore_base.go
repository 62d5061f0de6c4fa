package fsm

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// A Head identifies the history of a state by its latest audit record.
type Head struct {
	Incarnation uint64    `cbor:"1,keyasint"`
	Seq         uint64    `cbor:"2,keyasint"` // sequence number of the record
	Hash        dkek.Hash `cbor:"3,keyasint"` // hash of the record
}

// maxSettledHeads limits [Cluster.Settled].
const maxSettledHeads = 128

// Head returns the head of v's history.
func (v *View) Head() Head {
	return Head{Incarnation: v.Incarnation(), Seq: v.meta.AuditSeq, Hash: v.meta.AuditHead}
}

func compareHeads(a, b Head) int {
	return cmp.Or(
		cmp.Compare(a.Incarnation, b.Incarnation), cmp.Compare(a.Seq, b.Seq), bytes.Compare(a.Hash[:], b.Hash[:]))
}

// comparePositions orders states by incarnation, and then by log index.
func comparePositions(a, b *View) int {
	return cmp.Or(cmp.Compare(a.Incarnation(), b.Incarnation()), cmp.Compare(a.Index(), b.Index()))
}

// Contains reports whether v already accounts for everything that happened in other, so that a restore from v has
// nothing to take from other. That is the case if an earlier restore has settled other (see [Cluster.Settled]), or if v
// continues other's history and has a row for each of its key versions.
//
// v must not be a partial view. The time is linear in the number of other's key versions.
func (v *View) Contains(other *View) bool {
	cluster, otherCluster := v.clusterRow, other.clusterRow
	if cluster == nil || otherCluster == nil || cluster.ID != otherCluster.ID {
		return false
	}
	if other.Incarnation() < v.Incarnation() && slices.Contains(cluster.Settled, other.Head()) {
		return true
	}
	// A forger can copy an audit chain, so the versions are compared even if the chain matches.
	return v.continuesHistoryOf(other) && v.hasVersionsOf(other)
}

// continuesHistoryOf reports whether v's audit chain includes other's head. If that part of the chain has been evicted,
// it compares positions. Positions alone would not do: a machine that was rolled back uses them a second time.
func (v *View) continuesHistoryOf(other *View) bool {
	head := other.Head()
	if head.Seq >= v.meta.AuditSeq {
		return head == v.Head()
	}
	if next, ok := getRow[*AuditRecord](v, TableAudit, uint64Key(head.Seq+1)); ok {
		return next.Previous == head.Hash
	}

	// The incarnation of other may have continued beyond everything that a restore saw of it.
	var lastSettled uint64
	for _, settled := range v.clusterRow.Settled {
		if settled.Incarnation == head.Incarnation {
			lastSettled = max(lastSettled, settled.Seq)
		}
	}
	if lastSettled != 0 && head.Seq >= lastSettled {
		return false
	}
	return comparePositions(other, v) < 0
}

// hasVersionsOf reports whether v has a row for each key version in other, created by the same request.
func (v *View) hasVersionsOf(other *View) bool {
	var ownScratch, otherScratch Version
	for _, stored := range other.tables.scanFrom(TableVersions, byPrimaryKey, fromFirstRow) {
		version := stored.borrow(&otherScratch).(*Version)
		if own := v.borrowVersion(version.Ref(), &ownScratch); own == nil || own.Request != version.Request {
			return false
		}
	}
	return true
}

// A DivergedError is the error of [ChooseBase] if no state contains all others. Its fields are indexes into the states.
type DivergedError struct {
	Newest int   // the state with the highest incarnation and the longest history
	Others []int // the states that Newest does not contain
}

// Error implements the error interface.
func (e *DivergedError) Error() string {
	return fmt.Sprintf("fsm: the cluster's history has diverged: the newest state does not contain %d of the others",
		len(e.Others))
}

// ChooseBase returns the index of the state from which a restore starts, which is the one that contains all others.
// If there is none, the error is a [*DivergedError]. The chosen state does not depend on the order of states.
func ChooseBase(states []*View) (int, error) {
	if len(states) == 0 {
		return 0, refuse(NotFound, "there is no state to restore: no node has one, and no backup was specified")
	}
	// A state comes after those that it contains, so only the last one can be the base.
	newest := slices.MaxFunc(states, func(a, b *View) int {
		digestA, digestB := a.Digest(), b.Digest()
		return cmp.Or(
			cmp.Compare(a.Incarnation(), b.Incarnation()),
			cmp.Compare(a.meta.AuditSeq, b.meta.AuditSeq),
			cmp.Compare(a.Index(), b.Index()),
			bytes.Compare(digestA[:], digestB[:]))
	})
	diverged := &DivergedError{Newest: slices.Index(states, newest)}
	for i, state := range states {
		if state != newest && !newest.Contains(state) {
			diverged.Others = append(diverged.Others, i)
		}
	}
	if len(diverged.Others) > 0 {
		return 0, diverged
	}
	return diverged.Newest, nil
}

// recordSettledHeads adds heads to [Cluster.Settled], and evicts the oldest beyond the limit.
func (t *txn) recordSettledHeads(heads []Head) {
	settled := slices.Concat(t.cluster().Settled, heads)
	// A head that does not precede this incarnation is forged, and must not displace the others.
	settled = slices.DeleteFunc(settled, func(h Head) bool { return h.Incarnation >= t.Incarnation() })
	slices.SortFunc(settled, compareHeads)
	settled = slices.Compact(settled)
	t.updateCluster(func(c *Cluster) { c.Settled = settled[max(0, len(settled)-maxSettledHeads):] })
}
