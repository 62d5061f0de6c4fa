package replog

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/hashicorp/raft"
)

// ErrRestoreAbandoned stops a node that has carried out a restore, when the others have a leader on the former log.
var ErrRestoreAbandoned = errors.New("a backup was restored on this node, but a majority of the members runs without that restore: " +
	"to keep their state, replace this node (nodectl node replace); to restore anyway, stop them and make a new plan on this node")

var errRestorePending = errors.New("the restore takes effect when a majority of the voters has carried it out and runs")

// restoreGuard keeps a restored log apart from the former logs until it has had a leader. Its term is far above theirs, so
// their members would vote for it and then lose their entries, even those who have refused the restore.
type restoreGuard struct {
	raftTransport
	log        *Raft
	restoreEnd func() LogEnd // of a log that had nothing but a restore when it was opened; otherwise zero
}

// newRestoreGuard returns the guard of a log that has not started yet.
func newRestoreGuard(l *Raft) (*restoreGuard, error) {
	snapshots, err := l.stores.snapshots.List()
	// Raft loads the snapshot before it uses the transport.
	return &restoreGuard{l.config.Transport, l, sync.OnceValue(func() LogEnd {
		if len(snapshots) == 0 || l.config.EndsWithRestore == nil || !l.config.EndsWithRestore(l.lastIndexAtOpen) {
			return LogEnd{}
		}
		return LogEnd{snapshots[0].Term, snapshots[0].Index}
	})}, err
}

// isPending reports whether the log still ends with a restore.
func (g *restoreGuard) isPending() bool {
	if g.restoreEnd() == (LogEnd{}) {
		return false
	}
	last, _ := g.log.stores.log.LastIndex() // 0 after an error
	return max(last, g.log.machine.appliedIndex.Load()) <= g.restoreEnd().Index
}

// IsRestorePending reports whether the state is that of a restore which has not taken effect yet.
func (l *Raft) IsRestorePending() bool { return l.restoreGuard.isPending() }

// checkVoterRestored returns an error if a member's vote must not be requested.
func (g *restoreGuard) checkVoterRestored(id raft.ServerID, addr raft.ServerAddress) error {
	if !g.isPending() {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), g.log.config.LeaderWaitTimeout)
	defer cancel()
	end, err := g.log.config.FetchLogEnd(ctx, Peer{ID: string(id), Addr: string(addr)})
	if err == nil && end.Term < g.restoreEnd().Term {
		return fmt.Errorf("that member has its former log: %w", errRestorePending)
	}
	return err
}

// RequestVote implements raft.Transport.
func (g *restoreGuard) RequestVote(id raft.ServerID, addr raft.ServerAddress, request *raft.RequestVoteRequest, response *raft.RequestVoteResponse) error {
	if err := g.checkVoterRestored(id, addr); err != nil {
		return err
	}
	return g.raftTransport.RequestVote(id, addr, request, response)
}

// RequestPreVote implements raft.WithPreVote.
func (g *restoreGuard) RequestPreVote(id raft.ServerID, addr raft.ServerAddress,
	request *raft.RequestPreVoteRequest, response *raft.RequestPreVoteResponse) error {
	if err := g.checkVoterRestored(id, addr); err != nil {
		return err
	}
	return g.raftTransport.RequestPreVote(id, addr, request, response)
}

// SetHeartbeatHandler implements raft.Transport.
func (g *restoreGuard) SetHeartbeatHandler(handle func(raft.RPC)) {
	g.raftTransport.SetHeartbeatHandler(func(rpc raft.RPC) {
		if !g.refuseIfPreRestore(rpc) {
			handle(rpc)
		}
	})
}

// refuseIfPreRestore answers a request from a former log with an error, and reports whether it did. Raft's own answer would have the
// restore's term, which the sender would adopt.
func (g *restoreGuard) refuseIfPreRestore(rpc raft.RPC) bool {
	var term uint64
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
