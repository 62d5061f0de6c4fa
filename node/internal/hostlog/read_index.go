package hostlog

import (
	"context"
	"sync"

	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// Before a linearisable read, the leader must confirm that its state is current. That check is called a
// barrier. The Barrier method of the host program's log performs one, but may add an entry to that log.
// This file avoids the entry where possible, by querying the other custodians (the nodes embedded in the
// host's servers) for their Raft terms.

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

// ReadIndexAsLeader implements replog.RouterBackend. It runs a barrier, and returns the index that a member
// must apply before it reads. Callers that arrive while a barrier is in progress share the next one.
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
	// Register the call, so that Close waits for it.
	if !l.hostCalls.Enter() {
		return replog.ErrClosed
	}
	defer l.hostCalls.Leave()
	if l.confirmWithoutAppend(ctx) {
		return nil
	}
	periodAtStart, unknownAtStart := l.currentPeriod(), l.appends.unknownCount()
	if err := l.host().Barrier(ctx); err != nil {
		return err
	}
	if l.currentPeriod() == periodAtStart {
		l.appends.recordBarrier(periodAtStart, unknownAtStart) // enables confirmWithoutAppend for later reads
	}
	return nil
}

// confirmWithoutAppend tries to provide the guarantee of [Log.barrier] without adding an entry to the
// host's log. If it returns false, the caller must fall back to the host's Barrier method.
//
// The guarantee has two parts. First, l.appends must show that this member has applied all entries: a
// barrier of the host has succeeded in the current [period], and every Append call since then has returned
// with a known outcome.
//
// Second, this member must still be the leader, so it queries the other voters for their terms. If a majority
// has seen no later term, then no later leader committed anything before the call. The host's heartbeats are
// no substitute for the queries, because a process that was paused may read responses that were sent long ago.
func (l *Log) confirmWithoutAppend(ctx context.Context) bool {
	current := l.currentPeriod()
	if !l.appends.allApplied(current) {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, l.config.Heartbeat)
	defer cancel()
	members := l.Members()
	responses := make(chan bool, len(members))
	voters, confirmations, pending := 0, 0, 0
	for _, m := range members {
		if !m.Voter {
			continue
		}
		voters++
		if m.Name == l.config.Name {
			confirmations++
			continue
		}
		pending++
		go func() { responses <- l.knowsNoLaterTerm(ctx, m.Name, current.term) }()
	}

	majority := voters/2 + 1
	for confirmations < majority {
		if confirmations+pending < majority {
			return false
		}
		select {
		case confirms := <-responses:
			pending--
			if confirms {
				confirmations++
			}
		case <-ctx.Done():
			return false
		}
	}
	return l.HasLeaderRole() && l.currentPeriod() == current
}

// knowsNoLaterTerm reports whether the named member confirms that its current term is at most term.
func (l *Log) knowsNoLaterTerm(ctx context.Context, name string, term uint64) bool {
	peer, ok := l.config.MemberByName(name)
	if !ok || l.config.QueryTerm == nil {
		return false
	}
	peerTerm, err := l.config.QueryTerm(ctx, peer) // 0 if the peer's host reports no term
	return err == nil && peerTerm != 0 && peerTerm <= term
}

// A period identifies a span of time in which the Raft term does not change and no snapshot
// replaces this member's state. What a barrier has established holds only within its period.
type period struct {
	term     uint64 // the result of Log.Term
	restores uint64 // the number of snapshots that the replica has restored
}

func (l *Log) currentPeriod() period { return period{l.Term(), l.config.Replica.restores.Load()} }

// An appendTracker determines whether the leader has applied all of the custodians' entries in the
// host's log. Only the leader appends such entries, so after one barrier it is sufficient to track
// the outcomes of its own Append calls.
type appendTracker struct {
	mu              sync.Mutex
	barrierPeriod   period // the period of the last successful barrier; reset by an unknown outcome
	inFlight        int    // the number of Append calls that have not returned
	unknownOutcomes int    // the total number of Append calls that returned with an unknown outcome
}

func (t *appendTracker) begin() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.inFlight++
}

// end records that an Append call has returned. If its outcome is unknown, the entry may still be
// applied later, so another barrier is required.
func (t *appendTracker) end(outcomeKnown bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.inFlight--
	if !outcomeKnown {
		t.unknownOutcomes++
		t.barrierPeriod = period{}
	}
}

func (t *appendTracker) unknownCount() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.unknownOutcomes
}

// recordBarrier records a successful barrier. unknownAtStart is the result of unknownCount before the
// barrier. If the count has since increased, the barrier is ignored: it may not cover those entries.
func (t *appendTracker) recordBarrier(current period, unknownAtStart int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.unknownOutcomes == unknownAtStart {
		t.barrierPeriod = current
	}
}

// allApplied reports whether every entry is known to be applied, assuming that this member is still
// the leader. It returns false if the host does not report its term.
func (t *appendTracker) allApplied(current period) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return current.term != 0 && t.barrierPeriod == current && t.inFlight == 0
}

// ReadBarrier implements replog.Log. It also detects a rollback of the host's state.
func (l *Log) ReadBarrier(ctx context.Context) (uint64, error) {
	restores, applied := l.config.Replica.restores.Load(), l.AppliedIndex()
	index, err := l.Router.ReadBarrier(ctx)
	if err != nil {
		return index, err
	}
	if index < applied {
		// The leader is behind this member, so the host was rolled back and has yet to restore this replica.
		// Wait for that: restores counts the snapshots that the replica had restored before the barrier.
		timeoutErr := &olderLeaderError{leaderIndex: index, ownIndex: applied}
		if err := l.awaitRestore(ctx, restores, timeoutErr); err != nil {
			return index, err
		}
	}
	return index, l.checkNotRolledBack()
}
