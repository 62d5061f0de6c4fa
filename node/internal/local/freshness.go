package local

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// A node authorises key operations from its local copy of the replicated state, so that it can keep
// serving while it is cut off from the quorum. That copy may be missing a revocation, however, so
// the cluster's policy limits how old it may be ([fsm.Policy.StaleTime], here called the staleness limit).
//
// The age of the state is the time since a quorum last confirmed it. A confirmation is a successful
// proposal or read barrier (a linearisable read; see [Node.LatestView]). Either one proves that the local
// state contains every command that had been acknowledged when it began. [Node.ConfirmStateLoop] obtains
// confirmations in the background, and [Node.RecentView] enforces the limit.
//
// An embedded node may replicate its state through the log of its host program, instead of its own Raft
// log. Confirmations can then be expensive, and are impossible for a while if that program is restored
// from a backup.

const (
	// confirmInterval is the normal delay between two background confirmations.
	confirmInterval = 10 * time.Second

	// confirmTimeout is how long a background confirmation may take.
	confirmTimeout = 5 * time.Second

	// quickConfirmTimeout is how long a confirmation may take if a key operation is waiting
	// for it. It is also the delay between background attempts until the first one succeeds.
	quickConfirmTimeout = time.Second

	// catchUpTimeout is how long [Node.AwaitCatchUp] waits for the commands that the node has missed.
	// A leader backs off for up to about 10 seconds between attempts to reach a member that was down.
	catchUpTimeout = 20 * time.Second

	// confirmationsPerStaleLimit caps the number of background confirmations within one staleness
	// limit when they are expensive. With the default limit of an hour, there is one a minute.
	confirmationsPerStaleLimit = 60
)

// freshnessTracker records when a quorum last confirmed the local state.
type freshnessTracker struct {
	now         func() time.Time         // the node's wall clock
	startedAt   dualTime                 // when tracking began
	confirmedAt atomic.Pointer[dualTime] // nil until the first confirmation
	barrierErr  atomic.Pointer[error]    // error of the latest call of Node.confirmState; nil if it succeeded
}

// dualTime is one instant as read from both the monotonic clock and the node's wall clock. Neither
// clock is enough to measure an age: the wall clock can be set back, and the monotonic clock stops
// while the machine is suspended.
//
// The wall time is passed through Round(0), which strips its monotonic reading.
type dualTime struct{ monotonic, wall time.Time }

// age returns the time elapsed since t, by whichever clock has advanced more. now is the wall clock.
func (t dualTime) age(now func() time.Time) time.Duration {
	return max(time.Since(t.monotonic), now().Round(0).Sub(t.wall))
}

// start initialises the tracker with the node's wall clock.
func (f *freshnessTracker) start(now func() time.Time) {
	f.now = now
	f.startedAt = f.timestamp()
}

// timestamp returns the current time, for a later call of recordConfirmation.
func (f *freshnessTracker) timestamp() dualTime { return dualTime{time.Now(), f.now().Round(0)} }

// recordConfirmation records the success of a proposal or read barrier that began at requestedAt.
// The start is what counts, because the response may have been delayed for any length of time.
// Concurrent requests can complete out of order, so the recorded time only moves forward.
func (f *freshnessTracker) recordConfirmation(requestedAt dualTime) {
	for {
		last := f.confirmedAt.Load()
		if last != nil && !last.monotonic.Before(requestedAt.monotonic) {
			return
		}
		if f.confirmedAt.CompareAndSwap(last, &requestedAt) {
			return
		}
	}
}

// ViewAge returns the time since a quorum last confirmed the local state.
//
// If there has been no confirmation since the node started, ViewAge returns the time since the last
// command in view, or since the start if that is longer. Counting from the start alone would let a
// restart make an old state look recent.
func (n *Node) ViewAge(view *fsm.View) time.Duration {
	if last := n.freshness.confirmedAt.Load(); last != nil {
		return last.age(n.freshness.now)
	}
	sinceStart := n.freshness.startedAt.age(n.freshness.now)
	sinceLastCommand := n.Now().Sub(time.UnixMilli(view.Time()))
	return max(sinceStart, sinceLastCommand)
}

// ConfirmedSinceStart reports whether a quorum has confirmed the state since the node started.
// Until then, the state may be missing commands that were committed while the node was down.
func (n *Node) ConfirmedSinceStart() bool { return n.freshness.confirmedAt.Load() != nil }

// ConfirmStateLoop confirms the state periodically, and returns when ctx is cancelled. It retries
// quickly until the first confirmation has succeeded.
func (n *Node) ConfirmStateLoop(ctx context.Context) {
	var delay time.Duration
	for wait.Sleep(ctx, delay) {
		err := n.confirmState(ctx, confirmTimeout)
		if err == nil || n.ConfirmedSinceStart() {
			delay = n.nextConfirmDelay()
		} else {
			delay = quickConfirmTimeout
		}
	}
}

// AwaitCatchUp waits for the first confirmation since the node started. It gives up if there is no
// quorum, or after [catchUpTimeout].
func (n *Node) AwaitCatchUp(ctx context.Context) {
	if n.ConfirmedSinceStart() {
		return
	}
	if hasQuorum := n.AwaitQuorum(ctx); hasQuorum {
		_ = n.confirmState(ctx, catchUpTimeout) // a failure shows in the node's health status
	}
}

// nextConfirmDelay returns the delay until the next background confirmation.
//
// That is normally [confirmInterval]. But if the node uses its host program's log, each read barrier
// may append an entry to that log. To append fewer, the delay then grows to a 60th of the staleness
// limit, if that is longer. This is safe: the state is older on average, so a node that is cut off
// reaches the limit sooner, never later.
func (n *Node) nextConfirmDelay() time.Duration {
	cluster, ok := n.View().Cluster()
	log, hosted := n.HostLog()
	if !ok || !hosted {
		return confirmInterval
	}
	isReachable := func(peer replog.Peer) bool {
		var id dkek.NodeID
		return DecodeID(id[:], peer.ID) && n.IsReachable(id)
	}
	// With some host programs, a read barrier needs no log entry while a majority of the voters is reachable.
	if log.CanReadWithoutAppend(isReachable) {
		return confirmInterval
	}
	return max(confirmInterval, cluster.Policy.StaleTime()/confirmationsPerStaleLimit)
}

// confirmState performs one read barrier, and stores its outcome for [Node.StaleErr].
func (n *Node) confirmState(ctx context.Context, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, n.ScaleTimeout(timeout))
	defer cancel()
	_, err := n.LatestView(ctx) // records the confirmation
	if err != nil {
		n.freshness.barrierErr.Store(&err)
	} else {
		n.freshness.barrierErr.Store(nil)
	}
	return err
}

// StaleErr returns an error that wraps [ErrStale] if a key operation would probably be refused
// because the state is too old. It contacts no other member, and so suits health checks.
//
// It does not detect that the node is still catching up after its start. The caller must rule that out.
func (n *Node) StaleErr(view *fsm.View) error {
	cluster, _ := view.Cluster()
	limit := cluster.Policy.StaleTime()
	age := n.ViewAge(view)
	barrierErr := n.freshness.barrierErr.Load()
	// An old state alone is no reason to fail: a key operation first attempts a read barrier, which will
	// probably succeed if the latest barrier did.
	if barrierErr == nil || age <= limit {
		return nil
	}
	// A very short limit can pass between two background confirmations. Do not report the state as stale
	// before the next one has had time to succeed.
	if !n.isConfirmationOverdue(age) {
		return nil
	}
	return staleError(age, limit, *barrierErr)
}

// isConfirmationOverdue reports whether a background confirmation should have succeeded for a state of the given age.
func (n *Node) isConfirmationOverdue(age time.Duration) bool {
	return age > n.nextConfirmDelay()+n.ScaleTimeout(confirmTimeout)
}

// staleError returns an error that wraps both [ErrStale] and the error of the failed read barrier.
func staleError(age, limit time.Duration, barrierErr error) error {
	return fmt.Errorf("%w (last contact %v ago, limit %v): %w",
		ErrStale, words.Duration(age.Round(time.Second)), words.Duration(limit), barrierErr)
}

// RecentView returns a view that is recent enough to authorise a key operation, and its age.
//
// If the local state is older than the staleness limit, RecentView tries to confirm it, and returns an
// error that wraps [ErrStale] if that fails. It also fails if the node is fenced ([ErrFenced]), or if no
// quorum has confirmed the state since the start ([Node.AwaitLoadedView]).
func (n *Node) RecentView(ctx context.Context) (*fsm.View, time.Duration, error) {
	if err := n.FencedErr(); err != nil {
		return nil, 0, err
	}
	view, err := n.AwaitLoadedView(ctx)
	if err != nil {
		return nil, 0, err
	}

	cluster, _ := view.Cluster()
	limit := cluster.Policy.StaleTime()
	age := n.ViewAge(view)
	if age <= limit {
		return view, age, nil
	}

	n.AwaitQuorum(ctx) // the first election can take longer than quickConfirmTimeout
	if err := n.confirmState(ctx, quickConfirmTimeout); err != nil {
		return nil, age, staleError(age, limit, err)
	}
	return n.View(), 0, nil
}

// AwaitLoadedView returns the local state once a quorum has confirmed it since the start, and performs a read
// barrier if none has yet.
//
// Until then, the state may be older than one that the node has served, and so may be missing a revocation.
// The disk may have been too full to record the applied index, or may be an older copy. The state may also
// come from a restore that the other members have abandoned.
//
// If the barrier fails, the error normally wraps [ErrCatchingUp] or [ErrStateNotLoaded].
func (n *Node) AwaitLoadedView(ctx context.Context) (*fsm.View, error) {
	view := n.View()
	_, hasState := view.Cluster()
	if hasState && n.ConfirmedSinceStart() {
		return view, nil
	}

	n.AwaitQuorum(ctx) // the first election can take longer than quickConfirmTimeout
	err := n.confirmState(ctx, quickConfirmTimeout)
	if _, hostRestored := errors.AsType[*hostlog.HostRestoredError](err); hostRestored {
		// The host program was restored from a backup, and no barrier can succeed until the
		// operators start a new incarnation. Meanwhile, n.View returns the state from before the
		// restore, if the node has it. Use that, as if there were no quorum.
		previous := n.View()
		if _, hasPreviousState := previous.Cluster(); hasPreviousState {
			return previous, nil
		}
		return nil, err // not ErrStateNotLoaded, because waiting would not help
	}
	if err != nil {
		if hasState && n.hasLeader() {
			return nil, fmt.Errorf("%w: %w", ErrCatchingUp, err)
		}
		if hostErr := n.hostStateErr(); hostErr != nil { // the host program's log cannot deliver the state
			return nil, hostErr
		}
		return nil, fmt.Errorf("%w: %w", ErrStateNotLoaded, err)
	}

	view = n.View()
	if _, ok := view.Cluster(); !ok {
		return nil, ErrStateNotLoaded
	}
	return view, nil
}

// hasLeader reports whether the node knows a leader. After a start, this can be true before
// [Node.HasQuorum] is.
func (n *Node) hasLeader() bool {
	_, ok := n.Leader()
	return ok
}
