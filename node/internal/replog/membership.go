package replog

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/operr"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// This file changes Raft's configuration, which is the list of servers in the group, and transfers
// leadership. Only the leader can do either. Package members decides which changes to make.
//
// A new member joins in two steps. [Raft.AddMember] adds it as a non-voter, so that it receives the
// log, and [Raft.Promote] makes it a voter once it has caught up.
//
// The leader measures the progress of other members by querying their applied index through
// l.config.Peers, an RPC client that is optional in a [RaftConfig].

// AddMember adds peer as a non-voter. If peer is already a member, AddMember only updates its
// address, so a voter remains a voter and repeating the call is harmless.
func (l *Raft) AddMember(ctx context.Context, peer Peer) error {
	submit := func(configuration raft.Configuration, prevIndex uint64) (raft.IndexFuture, error) {
		for _, server := range configuration.Servers {
			// Two members must not share an address. Raft would refuse that too, but its error would be
			// reported as an unknown outcome.
			if string(server.Address) == peer.Addr && string(server.ID) != peer.ID {
				return nil, fmt.Errorf("%w: address %s belongs to node %s", ErrNotAppended, peer.Addr, server.ID)
			}
		}
		id, addr := raft.ServerID(peer.ID), raft.ServerAddress(peer.Addr)
		return l.raft.AddNonvoter(id, addr, prevIndex, l.config.RequestTimeout), nil
	}
	return l.changeConfiguration(ctx, configurationChange{op: "add member", submit: submit, awaitPropagation: true})
}

// Promote waits until the member with the given ID has caught up, and then makes it a voter. A voter
// that lags behind could increase the size of a quorum without being able to help commit entries.
// Promote does nothing if the member is already a voter. If the member does not catch up in time, the
// error matches [ErrNotAppended].
func (l *Raft) Promote(ctx context.Context, id string) error {
	ctx, cancel := l.withDefaultTimeout(ctx)
	defer cancel()
	if l.config.Peers == nil {
		// Without a client for other members, there is no way to find out whether the member has caught
		// up.
		return fmt.Errorf("node: promote %s: internal error: no peer client to check that the member has caught up", id)
	}
	prepare := func(configuration raft.Configuration) error {
		if server, ok := findRaftServer(configuration, id); ok && server.Suffrage != raft.Voter {
			return l.waitCaughtUp(ctx, peerOfServer(server))
		}
		return nil
	}
	submit := func(configuration raft.Configuration, prevIndex uint64) (raft.IndexFuture, error) {
		server, ok := findRaftServer(configuration, id)
		if !ok {
			return nil, fmt.Errorf("%w: node %s is not a member", ErrNotAppended, id)
		}
		if server.Suffrage == raft.Voter {
			return nil, nil // nothing to do
		}
		return l.raft.AddVoter(server.ID, server.Address, prevIndex, l.config.RequestTimeout), nil
	}
	change := configurationChange{op: "promote", prepare: prepare, submit: submit, awaitPropagation: true}
	return l.changeConfiguration(ctx, change)
}

// RemoveMember removes the member with the given ID, if there is one. Raft refuses to remove the
// last voter.
//
// Unlike the other changes, a removal does not wait for the remaining members to learn of it. When
// several nodes are removed in a row, the next one may already have stopped, and the leader may then be
// without a quorum. Waiting for that node would use up the short time in which the leader can still
// remove it, before it has to step down.
func (l *Raft) RemoveMember(ctx context.Context, id string) error {
	submit := func(configuration raft.Configuration, prevIndex uint64) (raft.IndexFuture, error) {
		server, ok := findRaftServer(configuration, id)
		if !ok {
			return nil, nil // nothing to do
		}
		return l.raft.RemoveServer(server.ID, prevIndex, l.config.RequestTimeout), nil
	}
	return l.changeConfiguration(ctx, configurationChange{op: "remove member", submit: submit})
}

// findRaftServer returns the server with the given ID, or false if configuration has none.
func findRaftServer(configuration raft.Configuration, id string) (raft.Server, bool) {
	for _, server := range configuration.Servers {
		if string(server.ID) == id {
			return server, true
		}
	}
	return raft.Server{}, false
}

func peerOfServer(server raft.Server) Peer {
	return Peer{ID: string(server.ID), Addr: string(server.Address)}
}

// A configurationChange describes one change to Raft's configuration.
type configurationChange struct {
	op string // names the operation in errors

	// prepare, if not nil, waits until the change may be submitted. That wait does not belong in submit,
	// because a timeout during submit is reported as an unknown outcome.
	prepare func(configuration raft.Configuration) error

	// submit inspects the current configuration, and starts the change by calling Raft. It passes on
	// prevIndex, the log index of the configuration that the change is based on. It returns a nil
	// future if it rejects the change with an error, or if there is nothing to do.
	submit func(configuration raft.Configuration, prevIndex uint64) (raft.IndexFuture, error)

	// awaitPropagation specifies whether to wait briefly for the other members to apply the change.
	awaitPropagation bool
}

// changeConfiguration submits change, and waits until it is committed.
func (l *Raft) changeConfiguration(ctx context.Context, change configurationChange) error {
	ctx, cancel := l.withDefaultTimeout(ctx)
	defer cancel()
	if err := l.Err(); err != nil {
		return operr.Wrap(err, "%s", change.op)
	}
	if l.leaderTerm.Load() == nil {
		// This node is not the leader, or has not yet applied the entries of earlier terms.
		return fmt.Errorf("node: %s: %w", change.op, WrapNotAppended(l.notLeaderError()))
	}

	// The change must not be based on an outdated configuration. Raft checks that: it rejects the
	// change unless prevIndex is the index of its latest configuration. GetConfiguration cannot supply
	// prevIndex, because it always reports zero, which disables the check. Use the index of the last
	// applied configuration instead.
	//
	// Read the index before the configuration. If another change comes in between, the index is then
	// too old, and Raft rejects this change.
	prevIndex := l.fsm.configIndex.Load()
	configuration := l.raft.GetConfiguration().Configuration()
	if change.prepare != nil {
		if err := change.prepare(configuration); err != nil {
			return operr.Wrap(err, "%s", change.op)
		}
	}

	index, err := l.commitConfigurationChange(ctx, change, configuration, prevIndex)
	if err != nil {
		return err
	}
	if change.awaitPropagation {
		l.waitForPropagation(ctx, configuration, index)
	}
	return nil
}

// noChangeIndex takes the place of a log index for a change that was not submitted to Raft.
const noChangeIndex = 0

// commitConfigurationChange calls change.submit, and waits until the change is committed. It returns
// the log index of the new configuration, or noChangeIndex if there was nothing to do.
func (l *Raft) commitConfigurationChange(
	ctx context.Context, change configurationChange, configuration raft.Configuration, prevIndex uint64,
) (uint64, error) {
	// StartAndWait runs the function in a new goroutine, and waits for its future or for ctx. It leaves
	// the future in waiter.Future. l.futureGate lets [Raft.Close] wait for the operation.
	waiter := &FutureWaiter[raft.IndexFuture]{}
	var submitErr error
	waitErr := waiter.StartAndWait(ctx, &l.futureGate, func() raft.IndexFuture {
		var future raft.IndexFuture
		future, submitErr = change.submit(configuration, prevIndex)
		if future == nil {
			return noopFuture{}
		}
		return future
	})
	// Check waitErr first. If ctx is done, submit may still be running, and submitErr must not be read.
	if waitErr != nil {
		err := l.handleAppendError(waitErr) // wraps ErrNotAppended or ErrOutcomeUnknown
		return 0, fmt.Errorf("node: %s: %w", change.op, err)
	}
	if submitErr != nil {
		return 0, operr.Wrap(submitErr, "%s", change.op)
	}
	return waiter.Future.Index(), nil
}

// waitForPropagation waits for up to two heartbeat timeouts until the other servers in configuration
// have applied the change at index. configuration is the one from before the change, so a newly added
// member is not waited for.
//
// The change is already committed, but that does not mean that every voter has it. A voter that has
// missed a promotion refuses to vote for the promoted member. If the leader failed at that moment, that
// voter and the promoted member might never elect a new leader.
func (l *Raft) waitForPropagation(ctx context.Context, configuration raft.Configuration, index uint64) {
	if l.config.Peers == nil || index == noChangeIndex {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, 2*l.config.HeartbeatTimeout)
	defer cancel()
	pollInterval := l.config.HeartbeatTimeout / 10
	var wg sync.WaitGroup
	for _, server := range configuration.Servers {
		if string(server.ID) == l.config.ID {
			continue
		}
		wg.Go(func() {
			for {
				applied, err := l.config.Peers.AppliedIndex(ctx, peerOfServer(server))
				if err == nil && applied >= index {
					return
				}
				if !wait.Sleep(ctx, pollInterval) {
					return
				}
			}
		})
	}
	wg.Wait()
}

// noopFuture is a completed [raft.IndexFuture] that stands in for a change that was not submitted.
type noopFuture struct{}

func (noopFuture) Error() error  { return nil }
func (noopFuture) Index() uint64 { return noChangeIndex }

// waitCaughtUp waits until peer is less than one heartbeat timeout behind the leader.
//
// In a busy cluster, the peer may never have the very latest entry. So the wait proceeds in rounds.
// Each round waits for the peer to apply what was committed at the start of the round, and the peer
// has caught up when a round takes less than a heartbeat timeout.
func (l *Raft) waitCaughtUp(ctx context.Context, peer Peer) error {
	pollInterval := l.config.HeartbeatTimeout / 5
	for {
		leadership := l.leaderTerm.Load()
		if leadership == nil {
			return WrapNotAppended(l.notLeaderError())
		}
		// target is the applied index of a member that has applied everything committed so far.
		target := leadership.applyTarget(l.raft.CommitIndex())
		roundStart := time.Now()
		for {
			applied, err := l.config.Peers.AppliedIndex(ctx, peer)
			if err == nil && applied >= target {
				break
			}
			if !wait.Sleep(ctx, pollInterval) {
				return fmt.Errorf("%w: node %s has not caught up: it has applied %d of %d log entries: %w",
					ErrNotAppended, peer.ID, applied, target, errors.Join(err, context.Cause(ctx)))
			}
		}
		if time.Since(roundStart) < l.config.HeartbeatTimeout {
			return nil
		}
	}
}

// TransferLeadership transfers leadership to a voter that has applied everything that is committed.
// This node must be the leader, and must have applied the entries of earlier terms. The call fails if
// there is no such voter, or if a transfer has already been started in this term (see
// [transferGuard]). It takes at most three heartbeat timeouts.
func (l *Raft) TransferLeadership(ctx context.Context) error {
	leadership := l.leaderTerm.Load()
	if leadership == nil || l.config.Peers == nil {
		return fmt.Errorf("node: transfer leadership: %w", l.notLeaderError())
	}
	ctx, cancel := context.WithTimeout(ctx, 3*l.config.HeartbeatTimeout)
	defer cancel()

	// Followers learn of a commit slightly later than the leader, so poll for one heartbeat timeout.
	target := leadership.applyTarget(l.raft.CommitIndex())
	deadline := time.Now().Add(l.config.HeartbeatTimeout)
	pollInterval := l.config.HeartbeatTimeout / 25
	for {
		if server, ok := l.findCaughtUpVoter(ctx, target); ok {
			return l.transferLeadershipTo(ctx, server, leadership.term)
		}
		if time.Now().After(deadline) || !wait.Sleep(ctx, pollInterval) {
			return errors.New("node: transfer leadership: no other voter has caught up")
		}
	}
}

// findCaughtUpVoter queries the other voters in turn, and returns the first one whose applied index
// is at least target.
func (l *Raft) findCaughtUpVoter(ctx context.Context, target uint64) (raft.Server, bool) {
	for _, server := range l.raft.GetConfiguration().Configuration().Servers {
		if server.Suffrage != raft.Voter || string(server.ID) == l.config.ID {
			continue
		}
		queryCtx, cancel := context.WithTimeout(ctx, l.config.HeartbeatTimeout/2)
		applied, err := l.config.Peers.AppliedIndex(queryCtx, peerOfServer(server))
		cancel()
		if err == nil && applied >= target {
			return server, true
		}
	}
	return raft.Server{}, false
}

// transferLeadershipTo makes Raft transfer leadership to server, and waits for the result. It fails
// if a transfer has already been started in term.
func (l *Raft) transferLeadershipTo(ctx context.Context, server raft.Server, term uint64) error {
	if !l.transferGuard.tryClaimTerm(term) {
		return fmt.Errorf("node: transfer leadership: a transfer was already attempted in Raft term %d", term)
	}
	// On an idle leader, the [idleThrottle] blocks redundant requests to followers. Pause it, or the
	// transfer could wait for such a request.
	l.tracker.idleThrottle.pause()
	defer l.tracker.idleThrottle.resume()

	waiter := &FutureWaiter[raft.Future]{}
	err := waiter.StartAndWait(ctx, &l.futureGate, func() raft.Future {
		return l.raft.LeadershipTransferToServer(server.ID, server.Address)
	})
	if err != nil {
		return operr.Wrap(err, "transfer leadership to %s", server.ID)
	}
	return nil
}

var errTransferStuck = errors.New("node: a leadership transfer is stuck, and blocks all changes: restart this node")

// A transferGuard works around a bug in hashicorp/raft. Raft refuses writes while a leadership
// transfer is in progress. After two transfers to a peer that hangs, the transfer can remain in
// progress indefinitely, so that the leader refuses every write.
//
// The guard allows only one transfer in each term. It also detects a transfer that is stuck anyway, and
// [Raft.handleAppendError] then stops the log, so that the node can be restarted.
type transferGuard struct {
	mu       sync.Mutex
	lastTerm uint64 // the term of the most recent transfer

	// firstRefusalAt and lastRefusalAt delimit the current run of refused writes. If there is no such
	// run, firstRefusalAt is zero.
	firstRefusalAt, lastRefusalAt time.Time
}

// tryClaimTerm records that a transfer is starting in term. It returns false if one has already been
// started in that term.
func (g *transferGuard) tryClaimTerm(term uint64) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.lastTerm == term {
		return false
	}
	g.lastTerm = term
	return true
}

// recordRefusal records that Raft has refused a write because of a transfer, and reports whether the
// transfer is stuck. That is so if writes have been refused for more than three election timeouts,
// since a normal transfer succeeds or fails within two.
func (g *transferGuard) recordRefusal(now time.Time, electionTimeout time.Duration) (stuck bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	// After a long gap, the refusal may be due to a different transfer, so it starts a new run.
	if g.firstRefusalAt.IsZero() || now.Sub(g.lastRefusalAt) > electionTimeout {
		g.firstRefusalAt = now
	}
	g.lastRefusalAt = now
	return now.Sub(g.firstRefusalAt) > 3*electionTimeout
}

// resetRefusals ends the current run of refusals. It is called when a command has been committed.
func (g *transferGuard) resetRefusals() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.firstRefusalAt = time.Time{}
}
