package replog

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// idleThrottle holds back requests that tell a member nothing new. Besides its heartbeats, Raft sends each member the
// commit index every 50 to 100 ms, even if the member has confirmed it. Blocking that call also stops Raft's timer.
type idleThrottle struct {
	responseTimeout time.Duration // how long the answer to a heartbeat may take
	lastStoredIndex atomic.Uint64 // the last entry of this node's log
	pauseCount      atomic.Int32  // nothing is held while there is one
	dropHeld        wait.Signal   // ends all holds, and drops their requests
	sendHeld        wait.Signal   // ends all holds, and sends their requests

	mu              sync.Mutex
	responsive      map[raft.ServerID]bool   // the member has answered its last heartbeat in time
	confirmedCommit map[raft.ServerID]uint64 // the commit index that it has confirmed since the last request
}

// startResponseTimer is called before a request outside the pipeline, which mostly is a heartbeat.
func (r *idleThrottle) startResponseTimer(id raft.ServerID) (answered func(accepted bool)) {
	timer := time.AfterFunc(r.responseTimeout, func() { r.setResponsive(id, false) })
	return func(accepted bool) { r.setResponsive(id, timer.Stop() && accepted) }
}

// setResponsive with false lets the member have every request again. They replace heartbeats that wait for a lost packet,
// and a member that has restarted needs the commit index.
func (r *idleThrottle) setResponsive(id raft.ServerID, prompt bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !prompt {
		delete(r.confirmedCommit, id)
		if r.responsive[id] {
			r.sendHeld.Fire()
		}
	}
	r.responsive[id] = prompt
}

// recordResponse records an answer in the pipeline.
func (r *idleThrottle) recordResponse(id raft.ServerID, answer raft.AppendFuture) {
	if !answer.Response().Success {
		r.setResponsive(id, false)
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.confirmedCommit[id] = committedMatchIndex(answer.Request())
}

// reset is called when the leader changes. A late request of a former leader would delay the election.
func (r *idleThrottle) reset() {
	r.mu.Lock()
	defer r.mu.Unlock()
	clear(r.confirmedCommit)
	r.dropHeld.Fire()
}

// pause ends all holds, and allows none until resume. Raft waits for a held request in a transfer and in its shutdown.
func (r *idleThrottle) pause() {
	r.pauseCount.Add(1)
	r.dropHeld.Fire()
}

func (r *idleThrottle) resume() { r.pauseCount.Add(-1) }

// waitToSend waits for as long as a request is needless, and reports whether it is to be sent then.
func (r *idleThrottle) waitToSend(id raft.ServerID, request *raft.AppendEntriesRequest) bool {
	drop, send := r.dropHeld.Next(), r.sendHeld.Next()
	r.mu.Lock()
	needless := len(request.Entries) == 0 && r.responsive[id] && r.confirmedCommit[id] == request.PrevLogEntry
	delete(r.confirmedCommit, id)
	r.mu.Unlock()
	if !needless || r.pauseCount.Load() > 0 || r.lastStoredIndex.Load() != request.PrevLogEntry {
		return true
	}
	select {
	case <-drop:
		return false
	case <-send:
		return true
	}
}

// notifyingLog ends all holds when it has stored entries, which Raft sends next.
type notifyingLog struct {
	*snapshotAlignedLog
	idleThrottle *idleThrottle
}

func (w notifyingLog) StoreLogs(entries []*raft.Log) error {
	err := w.snapshotAlignedLog.StoreLogs(entries)
	if err == nil {
		w.idleThrottle.lastStoredIndex.Store(entries[len(entries)-1].Index)
		w.idleThrottle.dropHeld.Fire()
	}
	return err
}
