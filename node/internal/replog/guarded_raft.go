package replog

import (
	"fmt"
	"runtime"
	"slices"
	"sync"

	"github.com/hashicorp/raft"
)

// A guardedRaft has the corrections to hashicorp/raft that a node's own group and a host program's share. Pass its
// log store and transport to [raft.NewRaft], and then call attach.
type guardedRaft struct {
	logs      raft.LogStore
	transport *heartbeatGuard
	started   chan *raft.Raft
}

// newGuardedRaft wraps transport and follower.logs. It sets follower.raft itself.
func newGuardedRaft(transport raft.Transport, follower followerGuard) *guardedRaft {
	g := &guardedRaft{started: make(chan *raft.Raft, 1)}
	follower.raft = sync.OnceValue(func() *raft.Raft { return <-g.started })
	g.logs = (&configurationLog{LogStore: follower.logs, raft: follower.raft, stop: follower.stop}).withFeatures()
	g.transport = newHeartbeatGuard(transport)
	g.transport.handleRequest = follower.handle
	return g
}

// attach gives the guards access to the server's state. They pass no request to Raft before that.
func (g *guardedRaft) attach(r *raft.Raft) {
	g.transport.Attach(r)
	g.started <- r
}

// A configurationLog is a [raft.LogStore] that stops a leader which fails to store a configuration.
//
// Raft would adopt the configuration all the same, and retain it until a restart. The server would then count other
// voters than the rest of the group.
type configurationLog struct {
	raft.LogStore
	raft func() *raft.Raft // blocks until Raft has started
	stop func(*raft.Raft, error)
}

// StoreLogs implements [raft.LogStore]. After such a failure, it calls l.stop and exits the calling goroutine, which
// is Raft's main loop.
func (l *configurationLog) StoreLogs(entries []*raft.Log) error {
	err := l.LogStore.StoreLogs(entries)
	if err != nil && slices.ContainsFunc(entries, isConfiguration) && l.raft().State() == raft.Leader {
		l.stop(l.raft(), fmt.Errorf("save a change of the members: %w", err))
		runtime.Goexit()
	}
	return err
}

func isConfiguration(entry *raft.Log) bool { return entry.Type == raft.LogConfiguration }

// IsMonotonic implements [raft.MonotonicLogStore] on behalf of the wrapped store.
func (l *configurationLog) IsMonotonic() bool {
	store, ok := l.LogStore.(raft.MonotonicLogStore)
	return ok && store.IsMonotonic()
}

// commitTracker has the methods of raft.CommitTrackingLogStore, which version 1.7.3 of the library does not have.
type commitTracker interface {
	StageCommitIndex(index uint64) error
	GetCommitIndex() (uint64, error)
}

// withFeatures returns l as a [commitTracker] if the wrapped store is one. Raft detects that by type assertion.
func (l *configurationLog) withFeatures() raft.LogStore {
	if tracker, ok := l.LogStore.(commitTracker); ok {
		return struct {
			*configurationLog
			commitTracker
		}{l, tracker}
	}
	return l
}
