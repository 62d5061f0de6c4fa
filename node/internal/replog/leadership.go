package replog

import (
	"context"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// leadership is a period in which this node leads. It begins when the state contains everything
// that was committed before.
type leadership struct {
	term    uint64
	barrier uint64 // index of the barrier entry that proved this
	applied uint64 // the last entry at or before barrier that the state is given
}

// visible returns the index that a state must reach to contain everything up to the commit index.
// Raft does not give its own entries to the state. A leader writes these only when it begins, up
// to the barrier; the state is given all later entries.
func (r *leadership) visible(commit uint64) uint64 {
	if commit <= r.barrier {
		return r.applied
	}
	return commit
}

// takingOver marks the context of Gained, which may propose before any other caller.
type takingOver struct{}

// leadLoop starts and ends leadership when Raft says so. It always drains Raft's channel, because
// Raft's own loop waits for that.
func (l *Raft) leadLoop(notify <-chan bool) {
	leads := false
	for {
		if !leads {
			select {
			case leads = <-notify:
			case <-l.stop:
				return
			}
			continue
		}
		ctx, cancel := context.WithCancel(context.Background())
		done := make(chan struct{})
		go func() {
			defer close(done)
			l.lead(ctx)
		}()
		stopping := false
		for leads && !stopping {
			select {
			case leads = <-notify:
			case <-l.stop:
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

// lead runs one leadership until ctx ends. If a step of taking over fails, lead tries to hand
// leadership to another member, and then tries the step again. Until it succeeds, this node does
// not say that it leads.
func (l *Raft) lead(ctx context.Context) {
	defer l.leaderChanged.Fire()
	defer l.leadership.Store(nil)
	term := l.raft.CurrentTerm()
	for !l.takeOver(ctx, term) {
		if l.raft.State() == raft.Leader && l.Err() == nil {
			if err := l.TransferLeadership(ctx); err != nil {
				l.config.Logger.Warn("leadership could not be handed on", "error", err)
			}
		}
		if !wait.Sleep(ctx, l.config.Heartbeat) {
			return
		}
	}
	l.leading.Store(true)
	l.leaderChanged.Fire()
	<-ctx.Done()
	l.leading.Store(false)
	if l.config.Lost != nil {
		l.config.Lost()
	}
}

// takeOver brings this node's state up to date, once in a leadership, and calls Gained.
func (l *Raft) takeOver(ctx context.Context, term uint64) bool {
	if l.leadership.Load() == nil {
		future := &Pending[raft.Future]{}
		if err := future.Wait(ctx, &l.gate, func() raft.Future { return l.raft.Barrier(l.config.Deadline) }); err != nil {
			if ctx.Err() == nil {
				l.config.Logger.Warn("the new leader could not apply its own log to the end", "error", err)
			}
			return false
		}
		barrier, ok := future.Of.(raft.IndexFuture)
		if !ok || l.raft.CurrentTerm() != term {
			return false
		}
		l.leadership.Store(&leadership{term: term, barrier: barrier.Index(), applied: l.AppliedIndex()})
	}
	if l.config.Gained == nil {
		return true
	}
	err := l.config.Gained(context.WithValue(ctx, takingOver{}, true), term)
	if err == nil {
		return true
	}
	l.config.Logger.Warn("taking over leadership failed", "term", term, "error", err)
	if l.config.Lost != nil {
		l.config.Lost()
	}
	return false
}

// watch reacts to Raft's observations, and keeps the mark at most AppliedIndexInterval behind the applied
// index.
func (l *Raft) watch(events <-chan raft.Observation) {
	tick := wait.Tick(AppliedIndexInterval)
	for {
		select {
		case <-events:
			l.acks.repeats.forget()
		case <-tick:
			tick = wait.Tick(AppliedIndexInterval)
			l.acks.repeats.send.Fire() // so that a stream that has ended is noticed
			if err := l.appliedFile.Sync(); err != nil {
				l.config.Logger.Error("the applied index could not be marked", "error", err)
			}
		case <-l.stop:
			return
		}
		l.observe()
	}
}

// observe reads Raft's current state, since observations may be dropped.
func (l *Raft) observe() {
	addr, _ := l.raft.LeaderWithID()
	leaderless := l.SeesLeader(addr != "")
	// A removed follower is sent its removal, but may never hear that it was committed, since the
	// other members stop talking to it.
	if !leaderless.IsZero() && time.Since(leaderless) > 4*l.config.LeaderTimeout && l.machine.member.Load() && !l.listed() {
		l.fail(fmt.Errorf("node: %w", ErrRemoved))
	}
	l.leaderChanged.Fire()
}

// listed reports whether the latest configuration, committed or not, names this node.
func (l *Raft) listed() bool {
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
	leadership := l.leadership.Load()
	return leadership != nil && l.leading.Load() && l.raft.State() == raft.Leader && l.raft.CurrentTerm() == leadership.term
}

// Leads implements Routed.
func (l *Raft) Leads() bool { return l.raft.State() == raft.Leader }

// NoLeader implements Routed.
func (l *Raft) NoLeader(cause error) error {
	if cause == nil && l.restore.pending() {
		cause = errRestorePending
	}
	return NoLeader(cause)
}
