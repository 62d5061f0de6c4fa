package replog

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// ErrRestoreAbandoned stops a node that was restored from a backup, when it finds that the other
// members have a leader and are continuing with the log from before the restore.
var ErrRestoreAbandoned = errors.New("a backup was restored on this node, " +
	"but a quorum of the members is running without that restore: " +
	hints.For(cause.RestoreAbandoned))

// errRestorePending explains why a node that was restored from a backup has no leader yet.
var errRestorePending = errors.New(
	"the restore takes effect once a quorum of the voters has applied the plan and is running")

// A restoreGuard is a Raft transport that prevents the restore of a backup from taking effect until
// a majority of the voters has carried it out.
//
// A restore is carried out on each member separately. It replaces the member's log with a snapshot
// whose term is far higher than any term in the old logs. Under Raft's rules, the members that still
// have their old logs would elect a restored member and then lose their entries, even if they had
// refused the restore.
//
// A restore is therefore considered pending until the log has an entry after that snapshot, which
// shows that a restored member was elected. While it is pending, this node requests votes only from
// other restored members, and rejects requests that have a lower term than the restore.
type restoreGuard struct {
	raftTransport
	log *Raft // the replicated log that uses this transport

	// restoreEnd returns the term and index of the restore's snapshot, if the log ended with a
	// restore when it was opened. Otherwise it returns the zero LogEnd.
	restoreEnd func() LogEnd
}

// newRestoreGuard wraps the transport of l, which must not have started Raft yet.
func newRestoreGuard(l *Raft) (*restoreGuard, error) {
	snapshots, err := l.stores.snapshots.List()
	if err != nil {
		return nil, err
	}
	// config.EndsWithRestore reports whether the last change to the state machine was the restore of a
	// backup. The state machine is still empty, so defer that call until the result is first needed, for
	// a request. By then, Raft has loaded the snapshot into the state machine.
	restoreEnd := sync.OnceValue(func() LogEnd {
		if len(snapshots) == 0 || l.config.EndsWithRestore == nil || !l.config.EndsWithRestore(l.lastIndexAtOpen) {
			return LogEnd{}
		}
		newest := snapshots[0]
		return LogEnd{Term: newest.Term, Index: newest.Index}
	})
	return &restoreGuard{raftTransport: l.config.Transport, log: l, restoreEnd: restoreEnd}, nil
}

// isPending reports whether the log ended with a restore when it was opened, and has not advanced
// since.
func (g *restoreGuard) isPending() bool {
	if g.restoreEnd() == (LogEnd{}) {
		return false
	}
	// A leader advances this node either with entries, which raise lastIndex, or with a later snapshot,
	// which raises the applied index. If the log cannot be read, lastIndex is 0 and has no effect.
	lastIndex, _ := g.log.stores.log.LastIndex()
	return max(lastIndex, g.log.fsm.appliedIndex.Load()) <= g.restoreEnd().Index
}

// checkVoterRestored returns nil if this node may request the given member's vote. While a restore
// is pending, it queries the member, and returns an error if the query fails or the member still has
// its old log.
func (g *restoreGuard) checkVoterRestored(id raft.ServerID, addr raft.ServerAddress) error {
	if !g.isPending() {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), g.log.config.leaderWaitTimeout())
	defer cancel()
	voterEnd, err := g.log.config.FetchLogEnd(ctx, Peer{ID: string(id), Addr: string(addr)})
	if err != nil {
		return err
	}
	if voterEnd.Term < g.restoreEnd().Term {
		return fmt.Errorf("the member has not been restored yet: %w", errRestorePending)
	}
	return nil
}

// RequestVote implements [raft.Transport].
func (g *restoreGuard) RequestVote(
	id raft.ServerID, addr raft.ServerAddress, request *raft.RequestVoteRequest, response *raft.RequestVoteResponse,
) error {
	if err := g.checkVoterRestored(id, addr); err != nil {
		return err
	}
	return g.raftTransport.RequestVote(id, addr, request, response)
}

// RequestPreVote implements [raft.WithPreVote].
func (g *restoreGuard) RequestPreVote(
	id raft.ServerID, addr raft.ServerAddress,
	request *raft.RequestPreVoteRequest, response *raft.RequestPreVoteResponse,
) error {
	if err := g.checkVoterRestored(id, addr); err != nil {
		return err
	}
	return g.raftTransport.RequestPreVote(id, addr, request, response)
}

// SetHeartbeatHandler implements [raft.Transport]. It filters incoming heartbeats, which bypass the
// transport's request channel. [trackingTransport.forwardRequests] filters the requests on that
// channel.
func (g *restoreGuard) SetHeartbeatHandler(handle func(raft.RPC)) {
	g.raftTransport.SetHeartbeatHandler(func(rpc raft.RPC) {
		refused := g.refuseIfPreRestore(rpc)
		if !refused {
			handle(rpc)
		}
	})
}

// refuseIfPreRestore responds to rpc with an error if a restore is pending and the request has a
// lower term than the restore. It reports whether it did so, in which case rpc must not be passed to
// Raft.
//
// Raft would reject the request too, but its response would contain the restore's term. The sender
// would adopt that term, although it has not been restored.
//
// If such a request comes from a leader, a majority has elected it without the restore, so
// refuseIfPreRestore also stops the log with [ErrRestoreAbandoned].
func (g *restoreGuard) refuseIfPreRestore(rpc raft.RPC) bool {
	var term uint64 // remains 0 for a request that carries no term
	var fromLeader bool
	switch request := rpc.Command.(type) {
	case *raft.RequestPreVoteRequest:
		term = request.Term
	case *raft.RequestVoteRequest:
		term = request.Term
	case *raft.AppendEntriesRequest:
		term, fromLeader = request.Term, true
	case *raft.InstallSnapshotRequest:
		term, fromLeader = request.Term, true
	}
	if term >= g.restoreEnd().Term || !g.isPending() {
		return false
	}

	if fromLeader {
		g.log.fail(fmt.Errorf("node: %w", ErrRestoreAbandoned))
	}
	rpc.Respond(nil, errRestorePending)
	return true
}
