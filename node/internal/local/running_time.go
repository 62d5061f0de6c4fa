package local

import (
	"context"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"io/fs"
	"sync"
	"time"

	"github.com/fxamacker/cbor/v2"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/state"
)

// All clocks can be wrong together, so a node also counts its running time by the monotonic clock. This file keeps
// what it derives from that across restarts: a lower bound of the time, and the countdowns of deletions. See DESIGN.md.

const (
	// timeFile holds an encoded [timeRecord], followed by its CRC-32. previousTimeFile is its predecessor, which has
	// the same format and is only read.
	timeFile         = "running-time"
	previousTimeFile = "agreed-time"

	// trustDelay is the running time for which the agreed time must stay ahead before the node trusts it.
	trustDelay = time.Hour

	// maxDowntime is the longest power cut that a node trusts without waiting for trustDelay.
	maxDowntime = 365 * 24 * time.Hour

	// timeLease is how far a running node saves [timeRecord.Latest] ahead, so that nothing that expires before the next
	// write is valid again after a power cut.
	timeLease = time.Minute + 2*clockPollInterval

	// countdownsMethod is the name of the RPC method that returns a member's first maxSentCountdowns countdowns.
	countdownsMethod   = "node.countdowns"
	maxSentCountdowns  = 10_000
	maxSavedCountdowns = 100_000
)

// A timeRecord holds a node's knowledge of the time. Times are in Unix milliseconds, and advance with the running time.
type timeRecord struct {
	// The record is valid until the next recovery, restore or [fsm.TimeReset].
	Incarnation uint64 `cbor:"1,keyasint"`
	TimeReset   int64  `cbor:"4,keyasint"`

	Floor   int64 `cbor:"5,keyasint"` // a time that has certainly passed; 0 in previousTimeFile
	Latest  int64 `cbor:"2,keyasint"` // the last agreed time that was not behind Floor
	Lowest  int64 `cbor:"6,keyasint"` // the lowest agreed time of the last Watched milliseconds, and the next Floor
	Watched int64 `cbor:"7,keyasint"`

	Countdowns []state.SavedCountdown `cbor:"8,keyasint,omitempty"` // only in the file
	Delays     cbor.RawMessage        `cbor:"3,keyasint,omitempty"` // only in previousTimeFile, and ignored

	uptimeMillis int64 // when the times were current
	hasReading   bool  // this process has added an agreed time
}

// trustAcrossRestart raises the floor to shortly before a time from just before or after a restart. The monotonic clock
// cannot show whether such a time is wrong, so a later step back must revive nothing, unless the time is implausible.
func (r *timeRecord) trustAcrossRestart(at int64) {
	if at-r.Floor <= maxDowntime.Milliseconds() {
		r.Floor = max(r.Floor, at-trustDelay.Milliseconds())
	}
}

// isStale reports whether now is behind a time that has certainly passed.
func (r *timeRecord) isStale(now int64) bool { return now < r.Floor-clockSkewTolerance.Milliseconds() }

// timeRecord returns the node's record as of now. If the saved one is not valid for view, it starts from the log.
func (n *Node) timeRecord(view *fsm.View) timeRecord {
	r, uptimeMillis := *n.clocks.record.Load(), n.clocks.uptime().Milliseconds()
	elapsed := uptimeMillis - r.uptimeMillis
	startAt := func(cluster *fsm.Cluster, at int64) timeRecord {
		return timeRecord{Incarnation: cluster.Incarnation, TimeReset: cluster.TimeReset,
			Floor: at, Latest: at, Lowest: at, uptimeMillis: uptimeMillis}
	}
	switch cluster, ok := view.Cluster(); {
	case !ok:
		return timeRecord{}
	case r.Floor == 0 && cluster.Version < fsm.TimeResetSince:
		// Release 0.8.0 took one reading for proof, so its log time may be wrong. Prefer any clock that is not
		// behind the whole audit log.
		first := startAt(cluster, max(view.Time(), r.Latest))
		for oldest := range view.Audit(0 /* from the oldest */) {
			if now := n.AgreedTime().UnixMilli(); now >= oldest.Time {
				first.Floor = min(first.Floor, now)
			}
			break
		}
		return first
	case r.Floor == 0 || r.Incarnation != cluster.Incarnation:
		return startAt(cluster, view.Time())
	case r.TimeReset != cluster.TimeReset:
		return startAt(cluster, cluster.TimeReset)
	}
	// The monotonic clock may be fast. Discounting a thousandth of it keeps Floor a lower bound.
	passed := elapsed - elapsed/1000
	r.Floor, r.Latest, r.Lowest = r.Floor+passed, r.Latest+passed, r.Lowest+passed
	r.Watched, r.uptimeMillis = r.Watched+elapsed, uptimeMillis
	return r
}

// updateTimeRecord adds the result of a poll to the node's record. The node's state must be current.
func (n *Node) updateTimeRecord(poll *clockPoll) {
	view := n.View()
	r := n.timeRecord(view)
	now := poll.agreed.UnixMilli()
	if poll.isConclusive && !r.hasReading {
		r.trustAcrossRestart(now)
		r.hasReading = true
	}
	switch {
	case !poll.isConclusive:
		r.Watched = 0
	case r.isStale(now):
		r.Latest, r.Lowest = max(r.Latest, view.Time()), now
	case r.Watched >= trustDelay.Milliseconds():
		r.Floor = max(r.Floor, min(r.Lowest, now))
		r.Latest, r.Lowest, r.Watched = now, now, 0
	default:
		r.Latest, r.Lowest = now, min(r.Lowest, now)
	}
	n.clocks.record.Store(&r)
}

// recordRunningTime updates the node's record and countdowns after a poll, and saves them if necessary. leaseEnd is
// the saved value of [timeRecord.Latest], and the result is its new value.
func (n *Node) recordRunningTime(ctx context.Context, m *Membership, poll *clockPoll, leaseEnd int64) int64 {
	n.updateTimeRecord(poll)
	m.State.Countdowns.Reconcile()
	for range n.View().PendingVersions() {
		n.exchangeCountdowns(ctx, m, poll.majority)
		return n.saveTimeFile(m, timeLease)
	}
	leaseLeft := time.UnixMilli(leaseEnd).Sub(time.UnixMilli(n.clocks.record.Load().Latest))
	if leaseLeft < 2*clockPollInterval || leaseLeft > timeLease+clockSkewTolerance {
		return n.saveTimeFile(m, timeLease)
	}
	return leaseEnd
}

// LoadTimeFile reads [timeFile]. It must be called before the node enters its cluster.
func (n *Node) LoadTimeFile(m *Membership) {
	content, err := n.Files().Read(timeFile)
	if errors.Is(err, fs.ErrNotExist) {
		content, err = n.Files().Read(previousTimeFile)
	}
	if errors.Is(err, fs.ErrNotExist) {
		return
	}
	record := timeRecord{uptimeMillis: n.clocks.uptime().Milliseconds()}
	end := len(content) - crc32.Size
	isIntact := end > 0 && binary.BigEndian.Uint32(content[end:]) == crc32.ChecksumIEEE(content[:end])
	if !isIntact || WireDecoder.Unmarshal(content[:end], &record) != nil {
		n.Logger().Warn("clocks: a file is damaged and will be rewritten, and pending deletions may wait longer: "+
			"check the disk", "file", timeFile)
		return
	}
	m.State.Countdowns.Merge(1 /* quorum */, record.Countdowns)
	record.Countdowns, record.Delays = nil, nil
	record.trustAcrossRestart(record.Latest)
	n.clocks.record.Store(&record)
}

// saveTimeFile writes [timeFile], with [timeRecord.Latest] ahead by lease, and returns that value. A failure is only
// logged, because an older file errs towards later deletions.
func (n *Node) saveTimeFile(m *Membership, lease time.Duration) int64 {
	record := n.timeRecord(n.View())
	record.Latest += lease.Milliseconds()
	record.Countdowns = m.State.Countdowns.Save(maxSavedCountdowns)
	encoded, _ := WireEncoder.Marshal(record) // cannot fail for integers
	content := binary.BigEndian.AppendUint32(encoded, crc32.ChecksumIEEE(encoded))
	if err := n.Files().Write(timeFile, content); err != nil {
		n.Logger().Warn("clocks: cannot write a file, will retry", "file", timeFile, "reason", err)
	}
	return record.Latest
}

// exchangeCountdowns adopts the progress that a majority of the voters has counted, so that a deletion does not
// wait longer if its next leader was down for a while. One member alone cannot shorten a period.
func (n *Node) exchangeCountdowns(ctx context.Context, m *Membership, majority int) {
	view := n.View()
	var lists [][]state.SavedCountdown
	var mu sync.Mutex // guards lists
	n.QueryOtherMembers(ctx, view, reportTimeout, func(ctx context.Context, id dkek.NodeID) {
		var list []state.SavedCountdown
		err := n.CallMember(ctx, id, countdownsMethod, Empty{}, &list)
		if member, _ := view.Member(id); n.CountsForQuorum(member) && err == nil {
			mu.Lock()
			defer mu.Unlock()
			lists = append(lists, list)
		}
	})
	m.State.Countdowns.Merge(majority, lists...)
}

// DeletionTime returns when the pending version v will be destroyed if this node keeps running, and how long that is
// from now.
func (n *Node) DeletionTime(v *fsm.Version) (time.Time, time.Duration) {
	left := n.membership.Load().State.Countdowns.Left(v)
	deadline, estimate := time.UnixMilli(v.DeleteAfter), n.AgreedTime().Add(left)
	if estimate.Sub(deadline).Abs() <= clockSkewTolerance {
		return deadline, left // the same at every node
	}
	return estimate.Truncate(time.Second), left
}
