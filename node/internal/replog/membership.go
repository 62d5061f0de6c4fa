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

// AddMember adds a node without a vote, so that it receives the log, or gives a member its new
// address. Only the leader can do this. Repeating the call is harmless.
func (l *Raft) AddMember(ctx context.Context, peer Peer) error {
	return l.changeConfiguration(ctx, "add member", true, func(configuration raft.Configuration, index uint64, timeout time.Duration) (raft.IndexFuture, error) {
		for _, server := range configuration.Servers {
			// Votes are remembered by address: a node must not take over another node's address.
			if string(server.Address) == peer.Addr && string(server.ID) != peer.ID {
				return nil, fmt.Errorf("%w: address %s belongs to node %s", ErrNotAppended, peer.Addr, server.ID)
			}
		}
		// For a voter, this changes the address and keeps the vote.
		return l.raft.AddNonvoter(raft.ServerID(peer.ID), raft.ServerAddress(peer.Addr), index, timeout), nil
	})
}

// Promote gives a member its vote as soon as it has caught up. A voter that lags would raise the
// number of votes that a majority needs, but could not help to reach it.
func (l *Raft) Promote(ctx context.Context, id string) error {
	ctx, cancel := l.withDefaultTimeout(ctx)
	defer cancel()
	if l.config.Peers == nil {
		return fmt.Errorf("node: promote %s: no way to ask it", id)
	}
	return l.changeConfiguration(ctx, "promote", true, func(configuration raft.Configuration, index uint64, timeout time.Duration) (raft.IndexFuture, error) {
		for _, server := range configuration.Servers {
			if string(server.ID) != id {
				continue
			}
			if server.Suffrage == raft.Voter {
				return nil, nil
			}
			if err := l.waitCaughtUp(ctx, Peer{ID: id, Addr: string(server.Address)}); err != nil {
				return nil, err
			}
			return l.raft.AddVoter(server.ID, server.Address, index, timeout), nil
		}
		return nil, fmt.Errorf("%w: node %s is not a member", ErrNotAppended, id)
	})
}

// RemoveMember removes a member from the log. The last voter cannot be removed. It does not wait until the others know of
// the removal, because the next removal must follow before the leader misses that member's vote.
func (l *Raft) RemoveMember(ctx context.Context, id string) error {
	return l.changeConfiguration(ctx, "remove member", false, func(configuration raft.Configuration, index uint64, timeout time.Duration) (raft.IndexFuture, error) {
		for _, server := range configuration.Servers {
			if string(server.ID) == id {
				return l.raft.RemoveServer(server.ID, index, timeout), nil
			}
		}
		return nil, nil
	})
}

// changeConfiguration makes one change to the committed configuration. If start returns no future, there is
// nothing to change. With spread, it then waits a little until the other members know of the change.
func (l *Raft) changeConfiguration(ctx context.Context, op string, spread bool, start func(raft.Configuration, uint64, time.Duration) (raft.IndexFuture, error)) error {
	ctx, cancel := l.withDefaultTimeout(ctx)
	defer cancel()
	if err := l.Err(); err != nil {
		return operr.Wrap(err, "%s", op)
	}
	if l.leaderTerm.Load() == nil {
		return fmt.Errorf("node: %s: %w", op, WrapNotAppended(l.notLeaderError()))
	}
	// GetConfiguration's own index is always zero, which Raft would take for "any configuration".
	// An index that was read before the configuration can only be too old, and Raft then refuses
	// the change.
	index := l.machine.configIndex.Load()
	configuration := l.raft.GetConfiguration().Configuration()
	future := &FutureWaiter[raft.IndexFuture]{}
	var refused error
	err := future.StartAndWait(ctx, &l.futureGate, func() raft.IndexFuture {
		var made raft.IndexFuture
		if made, refused = start(configuration, index, l.config.RequestTimeout); made == nil {
			return noopFuture{}
		}
		return made
	})
	switch {
	case err == nil && refused != nil:
		return operr.Wrap(refused, "%s", op)
	case err != nil:
		return fmt.Errorf("node: %s: %w", op, l.classifyAppendError(err))
	}
	if spread {
		l.waitForPropagation(ctx, configuration, future.Future.Index())
	}
	return nil
}

// waitForPropagation waits a little until the other members know of a change. The change is already committed.
// But a voter that has not heard of another member's promotion refuses it its vote: if the leader
// dies now, the two may never agree on a new one.
func (l *Raft) waitForPropagation(ctx context.Context, members raft.Configuration, index uint64) {
	if l.config.Peers == nil || index == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, 2*l.config.HeartbeatTimeout)
	defer cancel()
	var wg sync.WaitGroup
	for _, server := range members.Servers {
		if string(server.ID) == l.config.ID {
			continue
		}
		wg.Go(func() {
			for {
				applied, err := l.config.Peers.AppliedIndex(ctx, Peer{ID: string(server.ID), Addr: string(server.Address)})
				if err == nil && applied >= index || !wait.Sleep(ctx, l.config.HeartbeatTimeout/10) {
					return
				}
			}
		})
	}
	wg.Wait()
}

// noopFuture is a future that is already done.
type noopFuture struct{}

func (noopFuture) Error() error  { return nil }
func (noopFuture) Index() uint64 { return 0 }

// waitCaughtUp returns when the peer has applied everything that was committed up to a moment less
// than an election timeout ago. The rest is on its way.
func (l *Raft) waitCaughtUp(ctx context.Context, peer Peer) error {
	for {
		leadership := l.leaderTerm.Load()
		if leadership == nil {
			return WrapNotAppended(l.notLeaderError())
		}
		target, asked := leadership.applyTarget(l.raft.CommitIndex()), time.Now()
		for {
			applied, err := l.config.Peers.AppliedIndex(ctx, peer)
			if err == nil && applied >= target {
				break
			}
			if !wait.Sleep(ctx, l.config.HeartbeatTimeout/5) {
				return fmt.Errorf("%w: node %s has not caught up: it applied %d of %d: %w",
					ErrNotAppended, peer.ID, applied, target, errors.Join(err, context.Cause(ctx)))
			}
		}
		if time.Since(asked) < l.config.HeartbeatTimeout {
			return nil
		}
	}
}

// TransferLeadership hands leadership to a voter that has caught up. It starts at most one
// transfer in a term: after two transfers to a peer that hangs, a leader refuses every write and
// does not notice.
func (l *Raft) TransferLeadership(ctx context.Context) error {
	leadership := l.leaderTerm.Load()
	if leadership == nil || l.config.Peers == nil {
		return fmt.Errorf("node: transfer leadership: %w", l.notLeaderError())
	}
	ctx, cancel := context.WithTimeout(ctx, 3*l.config.HeartbeatTimeout)
	defer cancel()
	target := leadership.applyTarget(l.raft.CommitIndex())
	// Followers hear of the last commit a little later, so keep asking for one heartbeat.
	for end := time.Now().Add(l.config.HeartbeatTimeout); ; {
		if server, ok := l.findCaughtUpVoter(ctx, target); ok {
			return l.transferLeadershipTo(ctx, server, leadership.term)
		}
		if time.Now().After(end) || !wait.Sleep(ctx, l.config.HeartbeatTimeout/25) {
			return errors.New("node: transfer leadership: no other voter has caught up")
		}
	}
}

// findCaughtUpVoter finds another voter that has applied the target.
func (l *Raft) findCaughtUpVoter(ctx context.Context, target uint64) (raft.Server, bool) {
	for _, server := range l.raft.GetConfiguration().Configuration().Servers {
		if server.Suffrage != raft.Voter || string(server.ID) == l.config.ID {
			continue
		}
		ask, stop := context.WithTimeout(ctx, l.config.HeartbeatTimeout/2)
		applied, err := l.config.Peers.AppliedIndex(ask, Peer{ID: string(server.ID), Addr: string(server.Address)})
		stop()
		if err == nil && applied >= target {
			return server, true
		}
	}
	return raft.Server{}, false
}

func (l *Raft) transferLeadershipTo(ctx context.Context, server raft.Server, term uint64) error {
	if !l.transferGuard.tryClaimTerm(term) {
		return fmt.Errorf("node: transfer leadership: already tried in term %d", term)
	}
	l.tracker.idleThrottle.pause()
	defer l.tracker.idleThrottle.resume()
	future := &FutureWaiter[raft.Future]{}
	err := future.StartAndWait(ctx, &l.futureGate, func() raft.Future { return l.raft.LeadershipTransferToServer(server.ID, server.Address) })
	if err != nil {
		return operr.Wrap(err, "transfer leadership to %s", server.ID)
	}
	return nil
}

// transferGuard allows one transfer in a term, and notices one that never ends.
type transferGuard struct {
	mu                            sync.Mutex
	lastTerm                      uint64    // of the last transfer
	firstRefusalAt, lastRefusalAt time.Time // every write between these two times was refused
}

func (g *transferGuard) tryClaimTerm(term uint64) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.lastTerm == term {
		return false
	}
	g.lastTerm = term
	return true
}

// recordRefusal records that a write was refused because of a transfer. It reports whether writes have
// been refused for more than three election timeouts; a transfer that ends takes two.
func (g *transferGuard) recordRefusal(now time.Time, election time.Duration) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.firstRefusalAt.IsZero() || now.Sub(g.lastRefusalAt) > election {
		g.firstRefusalAt = now
	}
	g.lastRefusalAt = now
	return now.Sub(g.firstRefusalAt) > 3*election
}

// resetRefusals records that a write was accepted.
func (g *transferGuard) resetRefusals() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.firstRefusalAt = time.Time{}
}
