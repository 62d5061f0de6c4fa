package replog

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/wait"
	"github.com/keycustodian/keycustodian/transport"
)

// peerExitDetector reports members whose process ends.
type peerExitDetector interface {
	// Disconnects returns a channel with the key of each member that ended a stream to this node.
	Disconnects() <-chan transport.Fingerprint
	// MemberFingerprint returns the key of the member with this ID.
	MemberFingerprint(id raft.ServerID) (transport.Fingerprint, bool)
	// IsConnRefused reports whether no process listens at an address.
	IsConnRefused(ctx context.Context, addr raft.ServerAddress) bool
}

// A process that dies closes its streams and its listener in no fixed order. So its host is asked
// every connProbeInterval, for up to connRefusedTimeout, whether its port is closed.
const connRefusedTimeout, connProbeInterval = 250 * time.Millisecond, 10 * time.Millisecond

// fastFailoverLoop makes this node stand for election as soon as the leader's host says that the
// leader has ended, without waiting until the leader has been silent for a heartbeat. If the
// leader is cut off, if it hangs or if its host has died, only its silence shows it.
//
// This only saves time. The candidate needs the same votes and the same log as any other one. If a
// leader is deposed by mistake, its successor has everything that was committed.
func (l *Raft) fastFailoverLoop() {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	go func() { <-l.stopLoops; cancel() }()
	stood := uint64(0) // the term in which this node stood last
	for {
		select {
		case member := <-l.config.ExitDetector.Disconnects():
			if term := l.raft.CurrentTerm(); term != stood && l.campaignIfLeaderExited(ctx, term, member) {
				stood = term
			}
		case <-ctx.Done():
			return
		}
	}
}

// campaignIfLeaderExited stands for election, when it is this node's turn, if the member that has ended was
// the leader, no other member was elected, and this node has not voted since. It reports whether
// it did.
func (l *Raft) campaignIfLeaderExited(ctx context.Context, term uint64, ended transport.Fingerprint) bool {
	leader, known := l.Leader()
	if member, ok := l.config.ExitDetector.MemberFingerprint(raft.ServerID(leader.ID)); !known || !ok || member != ended {
		return false
	}
	turn := l.campaignRank(leader.ID)
	if turn < 0 {
		return false
	}
	if !l.waitForConnRefused(ctx, raft.ServerAddress(leader.Addr)) {
		return false
	}
	if !wait.Sleep(ctx, time.Duration(turn)*l.config.HeartbeatTimeout/2) {
		return false
	}
	if now, known := l.Leader(); known && now.ID != leader.ID || l.raft.State() != raft.Follower || l.stores.stable.hasVotedAfter(term) {
		return false
	}
	l.config.Logger.Info("the leader has ended: standing for election", "leader", leader.ID)
	l.campaign(ctx)
	return true
}

// campaignIfStuckCandidate runs before Raft gets a request. A candidate that was told to stand for election
// stays a candidate when it receives a heartbeat, but records the sender as its leader. It never
// forgets that leader, and refuses every pre-vote because of it. If that leader is gone and the
// candidate's log is too short to win, no member is ever elected. A new candidacy clears the leader.
func (l *Raft) campaignIfStuckCandidate(rpc raft.RPC) {
	if _, asks := rpc.Command.(*raft.RequestPreVoteRequest); !asks {
		return
	}
	if _, leader := l.raft.LeaderWithID(); leader != "" && l.raft.State() == raft.Candidate {
		l.config.Logger.Info("a candidate still knows a leader: standing for election again", "leader", string(leader))
		l.campaign(context.Background())
	}
}

func (l *Raft) waitForConnRefused(ctx context.Context, leader raft.ServerAddress) bool {
	asking, cancel := context.WithTimeout(ctx, connRefusedTimeout)
	defer cancel()
	for !l.config.ExitDetector.IsConnRefused(asking, leader) {
		if !wait.Sleep(asking, connProbeInterval) {
			return false
		}
	}
	return true
}

// maxCampaignLag is the number of entries that a node may still have to apply without losing its turn.
const maxCampaignLag = 256

// campaignRank returns this node's place in the order in which the remaining voters stand for election, so
// that they do not split the votes. It is below zero if the node has no place. A node that still
// has many entries to apply, as after its start, comes last: it could not lead before it has
// applied them.
func (l *Raft) campaignRank(leader string) int {
	var line []string
	for _, server := range l.raft.GetConfiguration().Configuration().Servers {
		if server.Suffrage == raft.Voter && string(server.ID) != leader {
			line = append(line, string(server.ID))
		}
	}
	slices.SortFunc(line, strings.Compare)
	turn := slices.Index(line, l.config.ID)
	if turn >= 0 && l.AppliedIndex()+maxCampaignLag < l.raft.LastIndex() {
		turn += len(line)
	}
	return turn
}

// campaign makes this node's Raft a candidate, by the request that a leader sends when it hands over.
func (l *Raft) campaign(ctx context.Context) {
	// Raft obeys this request in any state that it may have by then, so the request must not wait long.
	// The timeout covers the wait for other requests. Once heartbeatGuard has taken the request, it waits for as
	// long as Raft writes its own term or vote. A late request costs one more election.
	ctx, cancel := context.WithTimeout(ctx, l.config.HeartbeatTimeout/4)
	defer cancel()
	self := raft.ServerID(l.config.ID)
	request := raft.RPC{
		Command: &raft.TimeoutNowRequest{RPCHeader: raft.RPCHeader{
			ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(self), Addr: l.tracker.EncodePeer(self, l.tracker.LocalAddr()),
		}},
		RespChan: make(chan raft.RPCResponse, 1),
	}
	select {
	case l.tracker.inbound <- request:
	case <-ctx.Done():
	}
}
