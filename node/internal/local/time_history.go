package local

import (
	"context"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"io/fs"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// If all machines boot with stale clocks, the clocks agree on a wrong time. This file limits the harm:
//
//   - The log time stands still while the log is idle, so a node saves the last expiry of a client that it saw pass.
//   - A deletion that is requested before the clocks are corrected gets a deadline that is too early. So whenever the
//     agreed time steps forward, a node delays the pending deletions by that step.

const (
	// timeFile holds an encoded [timeRecord], followed by its CRC-32.
	timeFile = "agreed-time"

	// delaysMethod is the name of the RPC method that returns a member's deletion delays.
	delaysMethod = "node.deletion-delays"
)

// timeRecord is the content of [timeFile]. It is immutable. Times are in Unix milliseconds.
type timeRecord struct {
	// Incarnation limits the record to one incarnation, since a recovery or restore resets the log time.
	Incarnation uint64          `cbor:"1,keyasint"`
	Expiry      int64           `cbor:"2,keyasint"` // the latest expiry of a client that the agreed time has passed
	Delays      []deletionDelay `cbor:"3,keyasint"`
}

// A deletionDelay postpones the deletions that were pending at a step. To stay small, it identifies them by the
// range of their deadlines.
type deletionDelay struct {
	First  int64 `cbor:"1,keyasint"`
	Last   int64 `cbor:"2,keyasint"`
	Millis int64 `cbor:"3,keyasint"`
}

// timeHistory tracks the agreed time from one poll to the next.
type timeHistory struct {
	record  atomic.Pointer[timeRecord] // never nil
	stepped atomic.Bool                // the other members may not have seen the last step yet

	mu      sync.Mutex    // guards the fields below, and changes of record
	origin  time.Time     // of the agreed time at the last update; zero before the first
	floor   int64         // Node.timeFloor at the last update
	skipped deletionDelay // the times that the last step skipped
	unsaved bool          // record differs from timeFile
	damaged bool          // timeFile was unreadable, and there has been no update since
}

// record returns the node's time record, or an empty one if that belongs to another incarnation than view.
func (n *Node) record(view *fsm.View) timeRecord {
	if record := n.clocks.history.record.Load(); record.Incarnation == view.Incarnation() {
		return *record
	}
	return timeRecord{Incarnation: view.Incarnation()}
}

// timeFloor returns the latest time that is known to have passed, in Unix milliseconds.
func (n *Node) timeFloor(view *fsm.View) int64 { return max(view.Time(), n.record(view).Expiry) }

// LoadTimeFile reads [timeFile]. It must be called before the node enters its cluster.
func (n *Node) LoadTimeFile() {
	content, err := n.Files().Read(timeFile)
	if errors.Is(err, fs.ErrNotExist) {
		return
	}
	var record timeRecord
	end := len(content) - crc32.Size
	isIntact := end > 0 && binary.BigEndian.Uint32(content[end:]) == crc32.ChecksumIEEE(content[:end])
	if !isIntact || WireDecoder.Unmarshal(content[:end], &record) != nil {
		n.Logger().Warn("clocks: a file is damaged and will be rewritten, and pending deletions will wait longer: "+
			"check the disk", "file", timeFile)
		n.clocks.history.damaged = true
		return
	}
	n.clocks.history.record.Store(&record)
}

// updateHistory records a step of the agreed time, and the expiries that have passed. It writes [timeFile] only if
// that changes the record.
func (n *Node) updateHistory() {
	h := &n.clocks.history
	h.mu.Lock()
	defer h.mu.Unlock()
	own, uptime := n.readClock()
	view, origin := n.View(), n.clocks.poll.Load().median(own)
	now, old := origin.Add(uptime).UnixMilli(), n.record(view)

	next := timeRecord{Incarnation: old.Incarnation, Expiry: old.Expiry}
	for client := range view.Clients() {
		if client.Expired(now) && !client.Expired(view.Time()) {
			next.Expiry = max(next.Expiry, client.Ends)
		}
	}
	// No waiting period counts from before the floor, however stale the clocks were.
	step := now - max(h.origin.Add(uptime).UnixMilli(), h.floor)
	isStep := !h.origin.IsZero() && step > clockSkewTolerance.Milliseconds()
	if isStep {
		h.skipped = deletionDelay{Last: now - clockSkewTolerance.Milliseconds(), Millis: step}
	}
	for earliest := range view.PendingVersions() {
		first := earliest.DeleteAfter
		next.Delays = slices.DeleteFunc(slices.Clone(old.Delays), func(d deletionDelay) bool { return d.Last < first })
		if h.damaged { // the lost delays are unknown, so add a whole waiting period
			cluster, _ := view.Cluster()
			step = max(now-first, 0) + cluster.Policy.DeleteTime().Milliseconds()
		}
		if isStep || h.damaged {
			next.Delays = append(next.Delays, delayPending(view, step)...)
		}
		break
	}
	for v := range view.PendingVersions() { // a deletion may have been stamped before the step, but applied after it
		if v.DeleteAfter > h.skipped.Last {
			break
		}
		if (DeletionDelays{next.Delays}).Of(v.DeleteAfter) == 0 {
			next.Delays = append(next.Delays, deletionDelay{v.DeleteAfter, h.skipped.Last, h.skipped.Millis})
		}
	}

	h.record.Store(&next)
	h.stepped.CompareAndSwap(false, isStep)
	h.unsaved = h.unsaved || h.damaged || next.Expiry != old.Expiry || !slices.Equal(next.Delays, old.Delays)
	h.origin, h.floor, h.damaged = origin, n.timeFloor(view), false
	if h.unsaved {
		encoded, _ := WireEncoder.Marshal(next) // cannot fail for a struct of integers
		err := n.Files().Write(timeFile, binary.BigEndian.AppendUint32(encoded, crc32.ChecksumIEEE(encoded)))
		h.unsaved = err != nil
		if err != nil {
			n.Logger().Warn("clocks: cannot write a file, will retry", "file", timeFile, "reason", err)
		}
	}
}

// delayPending returns delays of millis for all pending deletions. Deadlines that are over an hour apart get separate
// ranges, so that the delays affect few of the deletions that are requested later.
func delayPending(view *fsm.View, millis int64) (delays []deletionDelay) {
	for v := range view.PendingVersions() {
		if len(delays) == 0 || v.DeleteAfter-delays[len(delays)-1].Last > time.Hour.Milliseconds() {
			delays = append(delays, deletionDelay{First: v.DeleteAfter, Millis: millis})
		}
		delays[len(delays)-1].Last = v.DeleteAfter
	}
	return delays
}

// handleDelays serves [delaysMethod]. It polls first, because the caller may have seen a step before this node.
func (n *Node) handleDelays(ctx context.Context, _ *fsm.Member, _ Empty) ([]deletionDelay, error) {
	n.pollClocks(ctx, 0)
	return n.record(n.View()).Delays, nil
}

// DeletionDelays holds the deletion delays of several members.
type DeletionDelays [][]deletionDelay

// Of returns how many milliseconds a deletion must wait beyond deadline: the most that any member requires.
func (all DeletionDelays) Of(deadline int64) (millis int64) {
	for _, delays := range all {
		var sum int64
		for _, d := range delays {
			if d.First <= deadline && deadline <= d.Last {
				sum += d.Millis
			}
		}
		millis = max(millis, sum)
	}
	return millis
}

// CollectDeletionDelays queries the members for their deletion delays, because this node may have been down during
// a step. It fails unless a majority of the voters responds.
func (n *Node) CollectDeletionDelays(ctx context.Context, view *fsm.View) (DeletionDelays, error) {
	all := DeletionDelays{n.record(view).Delays}
	var mu sync.Mutex // guards all
	n.QueryOtherMembers(ctx, view, 3*reportTimeout, func(ctx context.Context, id dkek.NodeID) {
		var delays []deletionDelay
		err := n.CallMember(ctx, id, delaysMethod, Empty{}, &delays)
		if m, _ := view.Member(id); n.CountsForQuorum(m) && err == nil {
			mu.Lock()
			defer mu.Unlock()
			all = append(all, delays)
		}
	})
	if len(all) < n.tallyClocks(view).majority {
		return nil, errors.New("too few members reported whether the clocks were set forward")
	}
	return all, nil
}
