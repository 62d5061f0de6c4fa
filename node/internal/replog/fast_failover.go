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

// This file shortens the failover after the leader's process has exited.
//
// Raft normally starts an election only after the leader has been silent for a heartbeat timeout.
// But when a process exits, its kernel closes its connections immediately and refuses new ones.
// A follower that observes both starts an election ("campaigns") without waiting for the timeout.
// There is no such signal if the leader hangs, is partitioned away or loses its whole machine.
//
// This affects only the timing, not safety. The candidate needs the same votes and the same
// up-to-date log as any other. If a leader is deposed by mistake, its successor still has every
// committed entry.

// A peerExitDetector provides the evidence that another member's process has exited. It identifies
// members by the fingerprints of their node keys.
type peerExitDetector interface {
	// Disconnects returns a channel that receives a member's fingerprint when the member closes a
	// Raft connection to this node.
	Disconnects() <-chan transport.Fingerprint
	// MemberFingerprint returns the fingerprint of the member with the given ID, if there is one.
	MemberFingerprint(id raft.ServerID) (transport.Fingerprint, bool)
	// IsConnRefused dials addr, and reports whether the connection was refused.
	IsConnRefused(ctx context.Context, addr raft.ServerAddress) bool
}

// An exiting process closes its connections and its listener in no fixed order. After a disconnect,
// its address is therefore probed every connProbeInterval, for up to connRefusedTimeout.
const (
	connRefusedTimeout = 250 * time.Millisecond
	connProbeInterval  = 10 * time.Millisecond
)

// fastFailoverLoop watches for disconnects, and campaigns if the leader has exited. It campaigns at
// most once against the leader of each term, and runs until l.stopLoops is closed.
func (l *Raft) fastFailoverLoop() {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	go func() {
		<-l.stopLoops
		cancel()
	}()

	handledTerm := uint64(0) // the last term whose leader this node has tried to replace
	for {
		select {
		case disconnected := <-l.config.ExitDetector.Disconnects():
			term := l.raft.CurrentTerm()
			if term == handledTerm {
				continue
			}
			campaigned := l.campaignIfLeaderExited(ctx, term, disconnected)
			if campaigned {
				handledTerm = term
			}
		case <-ctx.Done():
			return
		}
	}
}

// campaignIfLeaderExited handles the disconnect of a member during the given term. If that member is
// the leader and its process has exited, it waits for this node's turn, and then campaigns unless an
// election is already under way. It reports whether it called [Raft.campaign].
func (l *Raft) campaignIfLeaderExited(ctx context.Context, term uint64, disconnected transport.Fingerprint) bool {
	leader, hasLeader := l.Leader()
	leaderFingerprint, hasFingerprint := l.config.ExitDetector.MemberFingerprint(raft.ServerID(leader.ID))
	if !hasLeader || !hasFingerprint || leaderFingerprint != disconnected {
		return false
	}
	// The voters campaign in turn, in order of rank, so that they do not split the vote.
	rank, mayCampaign := l.campaignRank(leader.ID)
	if !mayCampaign {
		return false
	}
	// A disconnect alone proves nothing, since a running leader also closes connections.
	if !l.waitForConnRefused(ctx, raft.ServerAddress(leader.Addr)) {
		return false
	}

	// Allow each voter that ranks before this node half an election timeout to request its vote.
	if !wait.Sleep(ctx, time.Duration(rank)*l.electionTimeout()/2) {
		return false
	}
	if l.hasElectionStarted(leader.ID, term) {
		return false
	}
	l.config.Logger.Info("the leader's process has exited; starting an election", "leader", leader.ID)
	l.campaign(ctx)
	return true
}

// hasElectionStarted reports whether an election to replace oldLeaderID, the leader of the given term,
// has already started or finished, as far as this node knows.
func (l *Raft) hasElectionStarted(oldLeaderID string, term uint64) bool {
	if current, ok := l.Leader(); ok && current.ID != oldLeaderID {
		return true
	}
	return l.raft.State() != raft.Follower || l.stores.stable.hasVotedAfter(term)
}

// campaignIfStuckCandidate is called before Raft receives rpc. It works around a state in which
// hashicorp/raft can block all elections.
//
// The state arises as follows:
//
//  1. This node becomes a candidate through a TimeoutNow request, which [Raft.campaign] and
//     leadership transfers use to start an election at once.
//  2. It receives a heartbeat from a leader of the same term. Raft records the sender as the leader,
//     but does not revert to follower.
//  3. That leader fails, and the other members request pre-votes. This node rejects them for as long
//     as it remains a candidate, because it still has a leader on record.
//
// If this node's own log is too short to win, the cluster may never elect anyone. So when a candidate
// with a leader on record receives a pre-vote request, it sends itself another TimeoutNow request.
// For a candidate, that only clears the record, which suffices.
func (l *Raft) campaignIfStuckCandidate(rpc raft.RPC) {
	if _, isPreVote := rpc.Command.(*raft.RequestPreVoteRequest); !isPreVote {
		return
	}
	if _, leaderID := l.raft.LeaderWithID(); leaderID != "" && l.raft.State() == raft.Candidate {
		l.config.Logger.Info("clearing this candidate's stale record of a leader",
			"leader", string(leaderID))
		l.campaign(context.Background())
	}
}

// waitForConnRefused probes addr until a connection is refused, and reports whether that happened
// within connRefusedTimeout.
func (l *Raft) waitForConnRefused(ctx context.Context, addr raft.ServerAddress) bool {
	probeCtx, cancel := context.WithTimeout(ctx, connRefusedTimeout)
	defer cancel()
	for !l.config.ExitDetector.IsConnRefused(probeCtx, addr) {
		if !wait.Sleep(probeCtx, connProbeInterval) {
			return false
		}
	}
	return true
}

// maxCampaignLag is the number of unapplied entries that a node may have without losing its rank.
const maxCampaignLag = 256

// campaignRank returns this node's position, from 0, in the order in which the voters other than the
// leader campaign. They are ordered by ID. mayCampaign is false if this node is not one of them.
//
// A node that has many entries left to apply, as after a restart, ranks after those that do not. If
// elected, it could not accept commands until it had applied them.
func (l *Raft) campaignRank(leaderID string) (rank int, mayCampaign bool) {
	var voterIDs []string
	for _, server := range l.raft.GetConfiguration().Configuration().Servers {
		if server.Suffrage == raft.Voter && string(server.ID) != leaderID {
			voterIDs = append(voterIDs, string(server.ID))
		}
	}
	slices.SortFunc(voterIDs, strings.Compare)
	rank = slices.Index(voterIDs, l.config.ID)
	if rank < 0 {
		return 0, false
	}
	if l.AppliedIndex()+maxCampaignLag < l.raft.LastIndex() {
		rank += len(voterIDs)
	}
	return rank, true
}

// campaign makes this node a candidate. Raft has no method for that, so campaign injects a TimeoutNow
// request, which a leader normally sends to its successor in a leadership transfer. If Raft is too
// busy to take the request soon, campaign does nothing.
func (l *Raft) campaign(ctx context.Context) {
	// Raft obeys the request unconditionally, so a late delivery would cause a needless election. Give
	// up if other requests keep this one waiting. The timeout cannot rule out every delay: once the
	// request has left l.tracker.inbound, it may still wait while Raft writes its term or vote to disk.
	ctx, cancel := context.WithTimeout(ctx, l.config.HeartbeatTimeout/4)
	defer cancel()

	selfID := raft.ServerID(l.config.ID)
	request := raft.RPC{
		Command: &raft.TimeoutNowRequest{RPCHeader: raft.RPCHeader{
			ProtocolVersion: raft.ProtocolVersionMax,
			ID:              []byte(selfID),
			Addr:            l.tracker.EncodePeer(selfID, l.tracker.LocalAddr()),
		}},
		RespChan: make(chan raft.RPCResponse, 1), // buffered, because nothing reads the response
	}
	select {
	case l.tracker.inbound <- request: // the channel that carries other members' requests to Raft
	case <-ctx.Done():
	}
}
