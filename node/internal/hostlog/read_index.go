package hostlog

import (
	"context"
	"sync"

	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// Before a linearisable read, the leader must confirm that its state is current. The host's Barrier
// method does that, but may add an entry to the host's log. This file avoids the entry where
// possible, by querying the other custodians for their Raft terms.

// Term returns the host's Raft term on this member, or 0 if the host does not report one.
func (l *Log) Term() uint64 {
	if host, ok := l.host().(HostTerm); ok {
		return host.Term()
	}
	return 0
}

// CanReadWithoutAppend reports whether an idle cluster can confirm reads without adding entries to
// the host's log. That requires a host that implements [HostTerm], and a majority of its voters
// must have a custodian in this cluster for which responds returns true.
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

// ReadIndexAsLeader implements replog.RouterBackend. Callers that arrive while a barrier is in
// progress share the next one.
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
	return l.AppliedIndex(), l.Err() // Err is set if an entry could not be applied
}

// barrier returns nil if this member was still the leader after the call started, and has applied
// all of the custodians' entries that were committed before the call.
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

// confirmWithoutAppend tries to provide the guarantee of [Log.barrier] without adding an entry to the
// host's log. If it returns false, the caller must fall back to the host's Barrier method.
//
// If a majority of the voters has seen no later term when queried, then no later leader committed
// anything before the call. Responses to the host's heartbeats would not prove that, because a
// process that was paused may read responses that were sent long ago.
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

	// Collect responses until a majority is reached or has become impossible.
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

// knowsNoLaterTerm reports whether the named member confirms that its current term is at most term.
func (l *Log) knowsNoLaterTerm(ctx context.Context, name string, term uint64) bool {
	peer, ok := l.config.MemberByName(name)
	if !ok || l.config.QueryTerm == nil {
		return false
	}
	known, err := l.config.QueryTerm(ctx, peer)
	return err == nil && known != 0 && known <= term
}

// A period identifies a span of time in which the Raft term does not change and no snapshot
// replaces this member's state.
type period struct{ term, restores uint64 }

func (l *Log) period() period { return period{l.Term(), l.config.Replica.restores.Load()} }

// An appendTracker determines whether the leader has applied all of the custodians' entries in the
// host's log. Only the leader appends such entries, so after one barrier it is sufficient to track
// the outcomes of its own Append calls.
type appendTracker struct {
	mu            sync.Mutex
	barrierPeriod period // the period of the last successful barrier; reset by an unknown outcome
	inFlight      int    // the number of Append calls that have not returned
	unknown       int    // the total number of Append calls that returned with an unknown outcome
}

func (e *appendTracker) begin() {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.inFlight++
}

// end records that an Append call has returned. If its outcome is unknown, the entry may still be
// applied later, so another barrier is required.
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

// recordBarrier records a successful barrier. unknownAtStart is the result of unknownCount before the
// barrier. If the count has since increased, the barrier is ignored: it may not cover those entries.
func (e *appendTracker) recordBarrier(current period, unknownAtStart int) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.unknown == unknownAtStart {
		e.barrierPeriod = current
	}
}

// allApplied reports whether every entry is known to be applied, assuming that this member is still
// the leader. It returns false if the host does not report its term.
func (e *appendTracker) allApplied(current period) bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	return current.term != 0 && e.barrierPeriod == current && e.inFlight == 0
}
