package replog

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// An idleThrottle reduces the traffic of an idle leader.
//
// hashicorp/raft sends each member two streams of requests: heartbeats, and a pipeline of entries.
// When there are no new entries, it sends an empty request with the commit index on the pipeline
// every 50 to 100 ms, even if the member has already confirmed that index. The throttle holds such a
// request back by blocking Raft's call, which also keeps Raft from producing the next one.
// Heartbeats are not affected.
//
// A held request is eventually released in one of two ways:
//
//   - It is dropped when Raft has something else to do, such as sending new entries.
//   - It is sent when a member becomes unresponsive. [Raft.monitorLoop] also has it sent once a second,
//     so that Raft detects a broken connection.
type idleThrottle struct {
	responseTimeout time.Duration // a member that takes longer to respond counts as unresponsive
	lastStoredIndex atomic.Uint64 // the index of the entry that this node stored most recently
	pauseCount      atomic.Int32  // no request is held while this is positive
	dropHeld        wait.Signal   // fired to drop all held requests
	sendHeld        wait.Signal   // fired to send all held requests

	mu sync.Mutex // guards the following fields
	// responsive records whether each member is responding normally. A member becomes responsive when
	// it accepts a request outside the pipeline, usually a heartbeat, within responseTimeout. It
	// becomes unresponsive when such a request is late or fails, or when it rejects any request.
	responsive map[raft.ServerID]bool
	// confirmedCommit is the commit index that each member has confirmed, by accepting a request on its
	// pipeline. A request is held only if the member has such a confirmation. waitToSend consumes the
	// confirmation, so after a request has been held, the member must confirm again before the next
	// hold.
	confirmedCommit map[raft.ServerID]uint64
}

// startResponseTimer is called before a member is sent a request outside the pipeline, usually a
// heartbeat. The caller must call stop when the request has completed. The member counts as
// responsive if it accepts the request within t.responseTimeout.
func (t *idleThrottle) startResponseTimer(id raft.ServerID) (stop func(accepted bool)) {
	timer := time.AfterFunc(t.responseTimeout, func() { t.setResponsive(id, false) })
	return func(accepted bool) {
		inTime := timer.Stop()
		t.setResponsive(id, inTime && accepted)
	}
}

// setResponsive records whether a member is responsive. When a member becomes unresponsive, the held
// requests are sent, and none is held for that member until it is responsive again.
//
// For an unresponsive member, the empty requests are no longer redundant. If a heartbeat is waiting for
// TCP to retransmit a lost packet, they maintain contact. If the member has restarted, they deliver
// the commit index again.
func (t *idleThrottle) setResponsive(id raft.ServerID, responsive bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if !responsive {
		delete(t.confirmedCommit, id)
		if t.responsive[id] {
			t.sendHeld.Broadcast()
		}
	}
	t.responsive[id] = responsive
}

// recordResponse records the result of a request on a member's pipeline. By accepting a request, the
// member confirms the request's commit index, but only up to the index at which the request ends.
func (t *idleThrottle) recordResponse(id raft.ServerID, future raft.AppendFuture) {
	if !future.Response().Success {
		t.setResponsive(id, false)
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.confirmedCommit[id] = committedMatchIndex(future.Request())
}

// reset drops the held requests and discards all confirmations. It is called when the leader or this
// node's role changes. If this node has stepped down, a held request must not be sent any more: the
// recipient would treat it as a sign of a live leader, and would postpone the next election.
func (t *idleThrottle) reset() {
	t.mu.Lock()
	defer t.mu.Unlock()
	clear(t.confirmedCommit)
	t.dropHeld.Broadcast()
}

// pause drops the held requests, and disables the throttle until a matching call of resume. It is
// needed for a leadership transfer and for the shutdown, in which Raft would wait for a held request.
func (t *idleThrottle) pause() {
	t.pauseCount.Add(1)
	t.dropHeld.Broadcast()
}

// resume undoes one call of pause.
func (t *idleThrottle) resume() { t.pauseCount.Add(-1) }

// waitToSend is called for each request that Raft issues on a member's pipeline. If the request is
// redundant, it blocks until the request is released. It returns true if the request is to be sent,
// and false if it is to be dropped.
func (t *idleThrottle) waitToSend(id raft.ServerID, request *raft.AppendEntriesRequest) bool {
	// Subscribe before checking, so that no release is missed.
	drop, send := t.dropHeld.Next(), t.sendHeld.Next()

	// In an empty request, PrevLogEntry is the last entry that the member has been sent. The request is
	// redundant if the member already knows that the log is committed up to that entry.
	t.mu.Lock()
	redundant := len(request.Entries) == 0 && t.responsive[id] && t.confirmedCommit[id] == request.PrevLogEntry
	delete(t.confirmedCommit, id)
	t.mu.Unlock()

	if !redundant || t.pauseCount.Load() > 0 {
		return true
	}
	if t.lastStoredIndex.Load() != request.PrevLogEntry {
		return true // Raft may have newer entries to send, so it must not be blocked
	}
	select {
	case <-drop:
		return false
	case <-send:
		return true
	}
}

// A notifyingLog wraps Raft's log store in order to notify the [idleThrottle] of new entries.
type notifyingLog struct {
	*snapshotAlignedLog
	idleThrottle *idleThrottle
}

// StoreLogs implements [raft.LogStore]. After storing the entries, it drops the held requests, which
// would otherwise keep Raft from sending the entries.
func (l notifyingLog) StoreLogs(entries []*raft.Log) error {
	if err := l.snapshotAlignedLog.StoreLogs(entries); err != nil {
		return err
	}
	l.idleThrottle.lastStoredIndex.Store(entries[len(entries)-1].Index)
	l.idleThrottle.dropHeld.Broadcast()
	return nil
}
