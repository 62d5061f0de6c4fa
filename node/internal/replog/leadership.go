package replog

import (
	"context"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// This file tracks who the leader is, and prepares this node when it is elected.
//
// A newly elected leader is not ready for commands, because its state machine may not have applied
// everything that earlier leaders committed. It first performs a takeover: it appends a barrier entry, and
// waits until all entries before the barrier are applied. From then on, [Raft.leaderTerm] is set.

// A leaderTerm describes a term in which this node is the leader and has passed its barrier.
type leaderTerm struct {
	term             uint64
	barrierIndex     uint64 // the index of the barrier entry
	appliedAtBarrier uint64 // the state machine's applied index when the barrier completed
}

// applyTarget returns the applied index at which a member's state machine reflects all entries up to
// commitIndex.
//
// That is not always commitIndex itself. Raft does not pass its own no-op and barrier entries to the
// state machine, so a member that waited for the index of one would block until the next write.
//
// A leader appends such entries only at the start of its term, up to barrierIndex. For a commitIndex in
// that range, the target is the last entry before the barrier that did reach the state machine.
func (t *leaderTerm) applyTarget(commitIndex uint64) uint64 {
	if commitIndex <= t.barrierIndex {
		return t.appliedAtBarrier
	}
	return commitIndex
}

// leadershipLoop runs [Raft.runLeaderTerm] whenever this node is the leader, until l.stopLoops is
// closed. Raft sends true on notify when the node becomes the leader, and false when it steps down.
// The loop keeps receiving from notify at every stage, because Raft's main loop blocks if that channel
// is full.
func (l *Raft) leadershipLoop(notify <-chan bool) {
	isLeader := false
	for {
		for !isLeader {
			select {
			case isLeader = <-notify:
			case <-l.stopLoops:
				return
			}
		}

		ctx, cancel := context.WithCancel(context.Background())
		done := make(chan struct{})
		go func() {
			defer close(done)
			l.runLeaderTerm(ctx)
		}()
		stopping := l.waitForStepDown(notify)
		cancel()

		// Wait for runLeaderTerm to return. The node may be elected again in the meantime, in which
		// case isLeader becomes true and the next iteration starts a new term at once.
		isLeader = drainLeaderNotifications(notify, done)
		if stopping {
			return
		}
	}
}

// waitForStepDown waits until Raft sends false on notify, or l.stopLoops is closed. It returns true
// in the latter case.
func (l *Raft) waitForStepDown(notify <-chan bool) (stopping bool) {
	for {
		select {
		case isLeader := <-notify:
			if !isLeader {
				return false
			}
		case <-l.stopLoops:
			return true
		}
	}
}

// drainLeaderNotifications receives from notify until done is closed. It returns the last value
// received, or false if there was none.
func drainLeaderNotifications(notify <-chan bool, done <-chan struct{}) (isLeader bool) {
	for {
		select {
		case isLeader = <-notify:
		case <-done:
			return isLeader
		}
	}
}

// runLeaderTerm performs the takeover, and then waits until ctx is cancelled at the end of this
// node's leadership.
//
// A failed takeover is retried after each heartbeat timeout. No barrier may follow the one that succeeds, because
// [leaderTerm.applyTarget] relies on that.
func (l *Raft) runLeaderTerm(ctx context.Context) {
	defer l.leaderChanged.Broadcast()
	defer l.leaderTerm.Store(nil)

	term := l.raft.CurrentTerm()
	for {
		if leadership, ok := l.appendAndAwaitBarrier(ctx, term); ok {
			l.leaderTerm.Store(leadership)
			break
		}
		if !wait.Sleep(ctx, l.config.HeartbeatTimeout) {
			return
		}
	}
	l.leaderChanged.Broadcast()

	<-ctx.Done()
}

// appendAndAwaitBarrier appends a barrier entry, and waits until all earlier entries are applied. It
// returns false if the barrier fails, or if the given term has ended in the meantime.
func (l *Raft) appendAndAwaitBarrier(ctx context.Context, term uint64) (*leaderTerm, bool) {
	// StartAndWait calls appendBarrier, and waits for the resulting future or for ctx. It leaves
	// the future in waiter.Future. l.futureGate lets [Raft.Close] wait for the operation.
	waiter := &FutureWaiter[raft.Future]{}
	appendBarrier := func() raft.Future { return l.raft.Barrier(l.config.RequestTimeout) }
	if err := waiter.StartAndWait(ctx, &l.futureGate, appendBarrier); err != nil {
		if ctx.Err() == nil {
			l.config.Logger.Warn("this node was elected leader, but failed to apply its pending Raft log entries; will retry",
				"error", err)
		}
		return nil, false
	}
	barrier, ok := waiter.Future.(raft.IndexFuture)
	if !ok || l.raft.CurrentTerm() != term {
		return nil, false
	}
	return &leaderTerm{term: term, barrierIndex: barrier.Index(), appliedAtBarrier: l.AppliedIndex()}, true
}

// monitorLoop reacts to changes of the leader and of this node's role, which Raft reports on events.
// It also does the log's periodic work, and never waits for the disk. It runs until l.stopLoops is
// closed.
//
// The loop also drives the [idleThrottle], which saves traffic on an idle leader by holding back
// requests that only repeat the commit index.
func (l *Raft) monitorLoop(events <-chan raft.Observation) {
	tick := wait.AfterAligned(AppliedIndexSyncInterval)
	for {
		select {
		case <-events:
			// Drop the held requests, which this node must not send if it has stepped down.
			l.tracker.idleThrottle.reset()
		case <-tick:
			tick = wait.AfterAligned(AppliedIndexSyncInterval)
			// Send the held requests, because Raft detects a broken connection only by using it.
			l.tracker.idleThrottle.sendHeld.Broadcast()
			l.recordLeaderProgress()
		case <-l.stopLoops:
			return
		}
		l.adjustElectionTimeout()
		l.refreshLeaderState()
	}
}

// appliedIndexLoop persists the applied index after a snapshot or a failed write, until l.stopLoops is closed.
func (l *Raft) appliedIndexLoop() {
	for {
		select {
		case <-wait.AfterAligned(AppliedIndexSyncInterval):
		case <-l.stopLoops:
			return
		}
		if err := l.appliedFile.Sync(); err != nil {
			l.config.Logger.Error("failed to save the last applied log index, will retry", "error", err)
		}
	}
}

// refreshLeaderState records whether a leader is known. The embedded [Router], which forwards requests
// to the leader, uses that to decide how long they wait for an election. refreshLeaderState also stops
// the log if this node turns out to have been removed from the cluster.
//
// It queries Raft instead of relying on events, because Raft drops events when their channel is full.
func (l *Raft) refreshLeaderState() {
	leaderAddr, _ := l.raft.LeaderWithID()
	leaderlessSince := l.SetLeaderKnown(leaderAddr != "")
	if l.appearsRemoved(leaderlessSince) {
		l.fail(fmt.Errorf("node: %w", ErrRemoved))
	}
	l.leaderChanged.Broadcast()
}

// appearsRemoved reports whether this node should conclude that it has been removed from the cluster.
// leaderlessSince is when it lost its leader, or the zero time if it has one.
//
// A node normally stops when it applies its own removal. But a follower may receive that entry and
// never learn that it was committed, because the leader no longer contacts it. So an uncommitted
// removal also counts, once the node has been without a leader for much longer than an election takes.
func (l *Raft) appearsRemoved(leaderlessSince time.Time) bool {
	removalTimeout := 4 * l.leaderWait()
	if leaderlessSince.IsZero() || time.Since(leaderlessSince) <= removalTimeout {
		return false
	}
	// A node that is still joining is also absent from the configuration, but was never a member.
	return l.fsm.wasMember.Load() && !l.isInConfiguration()
}

// isInConfiguration reports whether Raft's latest configuration, which need not be committed yet,
// includes this node.
func (l *Raft) isInConfiguration() bool {
	_, ok := findRaftServer(l.raft.GetConfiguration().Configuration(), l.config.ID)
	return ok
}

// Leader returns the current leader, or false if this node knows of none.
func (l *Raft) Leader() (Peer, bool) {
	addr, id := l.raft.LeaderWithID()
	return Peer{ID: string(id), Addr: string(addr)}, id != ""
}

// IsLeader reports whether this node is the leader and has completed its takeover.
func (l *Raft) IsLeader() bool {
	leadership := l.leaderTerm.Load()
	if leadership == nil {
		return false
	}
	// leaderTerm is cleared only some time after Raft has stepped down.
	return l.raft.State() == raft.Leader && l.raft.CurrentTerm() == leadership.term
}

// HasLeaderRole reports whether this node is the leader, even if its takeover is not complete.
func (l *Raft) HasLeaderRole() bool { return l.raft.State() == raft.Leader }

// NoLeaderError implements [RouterBackend]. It returns the error for a request that has found no
// leader, which matches [ErrNoLeader]. cause is the error of the attempt to reach a leader, or nil if
// there was no leader to try.
func (l *Raft) NoLeaderError(cause error) error {
	// After a restore from a backup, no leader is elected until a majority has been restored. If this
	// node has been restored and its log has not advanced since, that is the likely cause.
	if cause == nil && l.restoreGuard.isPending() {
		cause = errRestorePending
	}
	return WrapNoLeader(cause)
}
