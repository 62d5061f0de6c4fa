package replog

import (
	"context"
	"slices"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/datadir"
)

// isSoleVoter reports whether the server with the given ID is the only voter in configuration.
func isSoleVoter(configuration raft.Configuration, id raft.ServerID) bool {
	isOtherVoter := func(server raft.Server) bool { return server.Suffrage == raft.Voter && server.ID != id }
	self, isMember := findRaftServer(configuration, string(id))
	return isMember && self.Suffrage == raft.Voter && !slices.ContainsFunc(configuration.Servers, isOtherVoter)
}

// isSoleVoter reports whether this node is a quorum by itself.
//
// Both the latest and the applied configuration must agree. If the latest has another voter, that one may be the
// leader. If the applied one has, this node has yet to apply what an earlier leader committed.
func (l *Raft) isSoleVoter() bool {
	return l.fsm.wasSoleVoter.Load() && isSoleVoter(l.raft.GetConfiguration().Configuration(), l.fsm.selfID)
}

// isSoleVoterWithoutDisk reports whether this node is a sole voter that cannot write what it needs to become the
// leader. Its state is current nevertheless, because no other member can commit anything.
func (l *Raft) isSoleVoterWithoutDisk() bool {
	return l.DiskErr() != nil && l.Err() == nil && l.isSoleVoter()
}

// awaitSpaceIfSoleVoter reports, after a delay, whether to repeat a write of the term or the vote that has failed
// with err. A sole voter on a full disk retries until it is closed, because its keys would stop with the log. This
// blocks Raft's main loop, which has no other member's requests to handle.
func (l *Raft) awaitSpaceIfSoleVoter(err error) bool {
	if !datadir.IsDiskFull(err) || !l.fsm.wasSoleVoter.Load() {
		return false
	}
	<-l.fsm.replayed // l.raft is set by then
	if !l.isSoleVoter() {
		return false
	}
	l.stores.monitored.recordResult(err)
	select {
	case <-l.stoppedCh:
		return false
	case <-time.After(l.config.HeartbeatTimeout):
		return true
	}
}

// ReadBarrier implements [Log].
func (l *Raft) ReadBarrier(ctx context.Context) (uint64, error) {
	if !l.isSoleVoterWithoutDisk() {
		// The first write may fail while the barrier waits for the election.
		if index, err := l.Router.ReadBarrier(ctx); err == nil || !l.isSoleVoterWithoutDisk() {
			return index, err
		}
	}
	return l.AppliedIndex(), nil
}
