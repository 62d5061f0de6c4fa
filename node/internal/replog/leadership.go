package replog

import (
	"context"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// leaderTerm is a period in which this node leads. It begins when the state contains everything
// that was committed before.
type leaderTerm struct {
	term             uint64
	barrierIndex     uint64 // index of the barrier entry that proved this
	appliedAtBarrier uint64 // the last entry at or before barrier that the state is given
}

// applyTarget returns the index that a state must reach to contain everything up to the commit index.
// Raft does not give its own entries to the state. A leader writes these only when it begins, up
// to the barrier; the state is given all later entries.
func (r *leaderTerm) applyTarget(commit uint64) uint64 {
	if commit <= r.barrierIndex {
		return r.appliedAtBarrier
	}
	return commit
}

// takeoverKey marks the context of Gained, which may propose before any other caller.
type takeoverKey struct{}

// leadershipLoop starts and ends leadership when Raft says so. It always drains Raft's channel, because
// Raft's own loop waits for that.
func (l *Raft) leadershipLoop(notify <-chan bool) {
	leads := false
	for {
		if !leads {
			select {
			case leads = <-notify:
			case <-l.stopLoops:
				return
			}
			continue
		}
		ctx, cancel := context.WithCancel(context.Background())
		done := make(chan struct{})
		go func() {
			defer close(done)
			l.runLeaderTerm(ctx)
		}()
		stopping := false
		for leads && !stopping {
			select {
			case leads = <-notify:
			case <-l.stopLoops:
				stopping = true
			}
		}
		cancel()
		for ended := false; !ended; {
			select {
			case leads = <-notify: // the latest value counts
			case <-done:
				ended = true
			}
		}
		if stopping {
			return
		}
	}
}

// runLeaderTerm runs one leadership until ctx ends. If a step of taking over fails, lead tries to hand
// leadership to another member, and then tries the step again. Until it succeeds, this node does
// not say that it leads.
func (l *Raft) runLeaderTerm(ctx context.Context) {
	defer l.leaderChanged.Fire()
	defer l.leaderTerm.Store(nil)
	term := l.raft.CurrentTerm()
	for !l.tryTakeOver(ctx, term) {
		if l.raft.State() == raft.Leader && l.Err() == nil {
			if err := l.TransferLeadership(ctx); err != nil {
				l.config.Logger.Warn("leadership could not be handed on", "error", err)
			}
		}
		if !wait.Sleep(ctx, l.config.HeartbeatTimeout) {
			return
		}
	}
	l.takeoverDone.Store(true)
	l.leaderChanged.Fire()
	<-ctx.Done()
	l.takeoverDone.Store(false)
	if l.config.OnLeadershipLost != nil {
		l.config.OnLeadershipLost()
	}
}

// tryTakeOver brings this node's state up to date, once in a leadership, and calls Gained.
func (l *Raft) tryTakeOver(ctx context.Context, term uint64) bool {
	if l.leaderTerm.Load() == nil {
		future := &FutureWaiter[raft.Future]{}
		if err := future.StartAndWait(ctx, &l.futureGate, func() raft.Future { return l.raft.Barrier(l.config.RequestTimeout) }); err != nil {
			if ctx.Err() == nil {
				l.config.Logger.Warn("the new leader could not apply its own log to the end", "error", err)
			}
			return false
		}
		barrier, ok := future.Future.(raft.IndexFuture)
		if !ok || l.raft.CurrentTerm() != term {
			return false
		}
		l.leaderTerm.Store(&leaderTerm{term: term, barrierIndex: barrier.Index(), appliedAtBarrier: l.AppliedIndex()})
	}
	if l.config.OnLeadershipGained == nil {
		return true
	}
	err := l.config.OnLeadershipGained(context.WithValue(ctx, takeoverKey{}, true), term)
	if err == nil {
		return true
	}
	l.config.Logger.Warn("taking over leadership failed", "term", term, "error", err)
	if l.config.OnLeadershipLost != nil {
		l.config.OnLeadershipLost()
	}
	return false
}

// monitorLoop reacts to Raft's observations, and keeps the mark at most AppliedIndexSyncInterval behind the applied
// index.
func (l *Raft) monitorLoop(events <-chan raft.Observation) {
	tick := wait.Tick(AppliedIndexSyncInterval)
	for {
		select {
		case <-events:
			l.tracker.idleThrottle.reset()
		case <-tick:
			tick = wait.Tick(AppliedIndexSyncInterval)
			l.tracker.idleThrottle.sendHeld.Fire() // so that a stream that has ended is noticed
			if err := l.appliedFile.Sync(); err != nil {
				l.config.Logger.Error("the applied index could not be marked", "error", err)
			}
		case <-l.stopLoops:
			return
		}
		l.refreshLeaderState()
	}
}

// refreshLeaderState reads Raft's current state, since observations may be dropped.
func (l *Raft) refreshLeaderState() {
	addr, _ := l.raft.LeaderWithID()
	leaderless := l.SetLeaderKnown(addr != "")
	// A removed follower is sent its removal, but may never hear that it was committed, since the
	// other members stop talking to it.
	if !leaderless.IsZero() && time.Since(leaderless) > 4*l.config.LeaderWaitTimeout && l.machine.wasMember.Load() && !l.isInConfiguration() {
		l.fail(fmt.Errorf("node: %w", ErrRemoved))
	}
	l.leaderChanged.Fire()
}

// isInConfiguration reports whether the latest configuration, committed or not, names this node.
func (l *Raft) isInConfiguration() bool {
	for _, server := range l.raft.GetConfiguration().Configuration().Servers {
		if string(server.ID) == l.config.ID {
			return true
		}
	}
	return false
}

// Leader implements Log.
func (l *Raft) Leader() (Peer, bool) {
	addr, id := l.raft.LeaderWithID()
	return Peer{ID: string(id), Addr: string(addr)}, id != ""
}

// IsLeader implements Log.
func (l *Raft) IsLeader() bool {
	leadership := l.leaderTerm.Load()
	return leadership != nil && l.takeoverDone.Load() && l.raft.State() == raft.Leader && l.raft.CurrentTerm() == leadership.term
}

// HasLeaderRole implements Routed.
func (l *Raft) HasLeaderRole() bool { return l.raft.State() == raft.Leader }

// NoLeaderError implements Routed.
func (l *Raft) NoLeaderError(cause error) error {
	if cause == nil && l.restoreGuard.isPending() {
		cause = errRestorePending
	}
	return WrapNoLeader(cause)
}
