package replog

import (
	"context"
	"slices"

	"github.com/hashicorp/raft"
)

// isSoleVoter reports whether the server with the given ID is the only voter in configuration.
func isSoleVoter(configuration raft.Configuration, id raft.ServerID) bool {
	isOtherVoter := func(server raft.Server) bool { return server.Suffrage == raft.Voter && server.ID != id }
	self, isMember := findRaftServer(configuration, string(id))
	return isMember && self.Suffrage == raft.Voter && !slices.ContainsFunc(configuration.Servers, isOtherVoter)
}

// isSoleVoterWithoutDisk reports whether this node is a quorum by itself, but cannot store the entry that it needs
// to become the leader. Its state is current nevertheless, because no other member can commit anything.
//
// Both the latest and the applied configuration must agree. If the latest has another voter, that one may be the
// leader. If the applied one has, this node has yet to apply what an earlier leader committed.
func (l *Raft) isSoleVoterWithoutDisk() bool {
	if l.DiskErr() == nil || l.Err() != nil {
		return false
	}
	return l.fsm.wasSoleVoter.Load() && isSoleVoter(l.raft.GetConfiguration().Configuration(), l.fsm.selfID)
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
