package replog

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// repeats holds back requests that tell a member nothing new. Besides its heartbeats, Raft sends each member the
// commit index every 50 to 100 ms, even if the member has confirmed it. Blocking that call also stops Raft's timer.
type repeats struct {
	late   time.Duration // how long the answer to a heartbeat may take
	stored atomic.Uint64 // the last entry of this node's log
	pauses atomic.Int32  // nothing is held while there is one
	drop   wait.Signal   // ends all holds, and drops their requests
	send   wait.Signal   // ends all holds, and sends their requests

	mu     sync.Mutex
	prompt map[raft.ServerID]bool   // the member has answered its last heartbeat in time
	knows  map[raft.ServerID]uint64 // the commit index that it has confirmed since the last request
}

// expect is called before a request outside the pipeline, which mostly is a heartbeat.
func (r *repeats) expect(id raft.ServerID) (answered func(accepted bool)) {
	timer := time.AfterFunc(r.late, func() { r.setPrompt(id, false) })
	return func(accepted bool) { r.setPrompt(id, timer.Stop() && accepted) }
}

// setPrompt with false lets the member have every request again. They replace heartbeats that wait for a lost packet,
// and a member that has restarted needs the commit index.
func (r *repeats) setPrompt(id raft.ServerID, prompt bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !prompt {
		delete(r.knows, id)
		if r.prompt[id] {
			r.send.Fire()
		}
	}
	r.prompt[id] = prompt
}

// note records an answer in the pipeline.
func (r *repeats) note(id raft.ServerID, answer raft.AppendFuture) {
	if !answer.Response().Success {
		r.setPrompt(id, false)
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.knows[id] = sharedEnd(answer.Request())
}

// forget is called when the leader changes. A late request of a former leader would delay the election.
func (r *repeats) forget() {
	r.mu.Lock()
	defer r.mu.Unlock()
	clear(r.knows)
	r.drop.Fire()
}

// pause ends all holds, and allows none until resume. Raft waits for a held request in a transfer and in its shutdown.
func (r *repeats) pause() {
	r.pauses.Add(1)
	r.drop.Fire()
}

func (r *repeats) resume() { r.pauses.Add(-1) }

// hold waits for as long as a request is needless, and reports whether it is to be sent then.
func (r *repeats) hold(id raft.ServerID, request *raft.AppendEntriesRequest) bool {
	drop, send := r.drop.Next(), r.send.Next()
	r.mu.Lock()
	needless := len(request.Entries) == 0 && r.prompt[id] && r.knows[id] == request.PrevLogEntry
	delete(r.knows, id)
	r.mu.Unlock()
	if !needless || r.pauses.Load() > 0 || r.stored.Load() != request.PrevLogEntry {
		return true
	}
	select {
	case <-drop:
		return false
	case <-send:
		return true
	}
}

// wakingLog ends all holds when it has stored entries, which Raft sends next.
type wakingLog struct {
	*seamLog
	repeats *repeats
}

func (w wakingLog) StoreLogs(entries []*raft.Log) error {
	err := w.seamLog.StoreLogs(entries)
	if err == nil {
		w.repeats.stored.Store(entries[len(entries)-1].Index)
		w.repeats.drop.Fire()
	}
	return err
}
