package hostlog

import (
	"context"
	"sync"

	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// Term returns the host's term on this member, or 0 if the host does not tell it.
func (l *Log) Term() uint64 {
	if host, ok := l.host().(HostTerm); ok {
		return host.Term()
	}
	return 0
}

// CanReadWithoutAppend reports whether reads at rest cost the host no entry: it tells its term, and a
// majority of its voters have a custodian here that answers.
func (l *Log) CanReadWithoutAppend(responds func(replog.Peer) bool) bool {
	if _, ok := l.host().(HostTerm); !ok {
		return false
	}
	voters, responding := 0, 0
	for _, m := range l.Members() {
		if !m.Voter {
			continue
		}
		voters++
		if peer, ok := l.config.MemberByName(m.Name); ok && responds(peer) {
			responding++
		}
	}
	return responding > voters/2
}

// ReadIndexAsLeader implements replog.RouterBackend. Callers that ask while a barrier is in progress share
// the next one.
func (l *Log) ReadIndexAsLeader(ctx context.Context, _ replog.ReadRequester) (uint64, error) {
	if err := l.Err(); err != nil {
		return 0, err
	}
	if !l.HasLeaderRole() {
		return 0, l.notLeaderError()
	}
	if err := l.barriers.wait(ctx, l.barrier); err != nil {
		return 0, err
	}
	return l.AppliedIndex(), l.Err() // an error if an entry could not be applied
}

// barrier returns nil if this member has led since the call began, and has applied every entry of
// the custodians that was committed before.
func (l *Log) barrier(ctx context.Context) error {
	if !l.hostCalls.Enter() {
		return replog.ErrClosed
	}
	defer l.hostCalls.Leave()
	if l.confirmWithoutAppend(ctx) {
		return nil
	}
	current, unknown := l.period(), l.appends.unknownCount()
	err := l.host().Barrier(ctx)
	if err == nil && l.period() == current {
		l.appends.recordBarrier(current, unknown)
	}
	return err
}

// confirmWithoutAppend does what barrier does, without an entry in the host's log. It reports false if a
// barrier is needed to tell.
//
// If a majority of the voters knows no later term after the call began, no later leader has
// committed anything before. Answers to the host's heartbeats would not prove that: a process that
// was paused may read answers that were sent long before.
func (l *Log) confirmWithoutAppend(ctx context.Context) bool {
	current := l.period()
	if !l.appends.allApplied(current) {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, l.config.Heartbeat)
	defer cancel()
	members := l.Members()
	responses := make(chan bool, len(members))
	voters, votes := 0, 0
	for _, m := range members {
		switch {
		case !m.Voter:
			continue
		case m.Name == l.config.Name:
			votes++
		default:
			go func() { responses <- l.knowsNoLaterTerm(ctx, m.Name, current.term) }()
		}
		voters++
	}
	for waiting := voters - votes; votes <= voters/2; waiting-- {
		if votes+waiting <= voters/2 {
			return false
		}
		select {
		case confirms := <-responses:
			if confirms {
				votes++
			}
		case <-ctx.Done():
			return false
		}
	}
	return l.HasLeaderRole() && l.period() == current
}

func (l *Log) knowsNoLaterTerm(ctx context.Context, name string, term uint64) bool {
	peer, ok := l.config.MemberByName(name)
	if !ok || l.config.QueryTerm == nil {
		return false
	}
	known, err := l.config.QueryTerm(ctx, peer)
	return err == nil && known != 0 && known <= term
}

// period is a term, until a snapshot replaces this member's state.
type period struct{ term, restores uint64 }

func (l *Log) period() period { return period{l.Term(), l.config.Replica.restores.Load()} }

// appendTracker tells whether this member has applied all of the custodians' entries that the host's log
// can have while this member leads: only the leader appends them.
type appendTracker struct {
	mu            sync.Mutex
	barrierPeriod period // in which a barrier has passed, and no entry since has an unknown outcome
	inFlight      int    // entries that the host has not answered yet
	unknown       int    // entries that may still be applied, although the host has answered
}

func (e *appendTracker) begin() {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.inFlight++
}

func (e *appendTracker) end(outcomeKnown bool) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.inFlight--
	if !outcomeKnown {
		e.unknown++
		e.barrierPeriod = period{}
	}
}

func (e *appendTracker) unknownCount() int {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.unknown
}

// recordBarrier records that a barrier has passed. It began when so many entries had an unknown outcome.
func (e *appendTracker) recordBarrier(current period, unknownAtStart int) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.unknown == unknownAtStart {
		e.barrierPeriod = current
	}
}

func (e *appendTracker) allApplied(current period) bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	return current.term != 0 && e.barrierPeriod == current && e.inFlight == 0
}
