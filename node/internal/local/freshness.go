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

const (
	// confirmInterval is how often a node has a quorum confirm its state.
	confirmInterval = 10 * time.Second
	// confirmTimeout is how long it waits for the confirmation.
	confirmTimeout = 5 * time.Second
	// quickConfirmTimeout is how long the use of a key waits for a quorum before it is refused as
	// stale. It is also the pause between attempts until a quorum has confirmed the state for
	// the first time.
	quickConfirmTimeout = time.Second
	// catchUpTimeout is how long an unseal waits for the commands that the node has missed. A leader
	// pauses for up to 10 seconds between its attempts to send them to a member that was away.
	catchUpTimeout = 20 * time.Second
)

// freshnessTracker remembers when a quorum last confirmed that the local state was complete. The state's
// age is the larger of its ages by the monotonic clock and by the wall clock. So the state does
// not become younger when the machine's clock is set, nor while the machine sleeps, when the
// monotonic clock stops.
type freshnessTracker struct {
	now         func() time.Time // the node's clock
	startedAt   dualTime         // the start
	confirmedAt atomic.Pointer[dualTime]
	barrierErr  atomic.Pointer[error] // why the last question was not answered; nil: it was
}

// dualTime is a time by the monotonic clock and by the wall clock.
type dualTime struct{ monotonic, wall time.Time }

func (m dualTime) age(now func() time.Time) time.Duration {
	return max(time.Since(m.monotonic), now().Round(0).Sub(m.wall))
}

func (c *freshnessTracker) start(now func() time.Time) {
	c.now = now
	c.startedAt = c.timestamp()
}

// timestamp is the time of a question whose answer will confirm the state.
func (c *freshnessTracker) timestamp() dualTime { return dualTime{time.Now(), c.now().Round(0)} }

// recordConfirmation records that the state was confirmed by the answer to a question asked at that time.
func (c *freshnessTracker) recordConfirmation(asked dualTime) {
	for {
		last := c.confirmedAt.Load()
		if last != nil && !last.monotonic.Before(asked.monotonic) || c.confirmedAt.CompareAndSwap(last, &asked) {
			return
		}
	}
}

// ViewAge is how old the local state may be. Until a quorum confirms the state after a start, its
// age counts from the newest command in it, by the wall clock: a restart must not make a state
// younger.
func (n *Node) ViewAge(view *fsm.View) time.Duration {
	if last := n.freshness.confirmedAt.Load(); last != nil {
		return last.age(n.freshness.now)
	}
	return max(n.freshness.startedAt.age(n.freshness.now), n.Now().Sub(time.UnixMilli(view.Time())))
}

// ConfirmedSinceStart reports whether a quorum has confirmed the state since the start. Until then the state
// may lack what the cluster did while this node was down.
func (n *Node) ConfirmedSinceStart() bool { return n.freshness.confirmedAt.Load() != nil }

// ConfirmStateLoop asks for a read barrier at regular intervals.
func (n *Node) ConfirmStateLoop(ctx context.Context) {
	for pause := time.Duration(0); wait.Sleep(ctx, pause); {
		if pause = quickConfirmTimeout; n.confirmState(ctx, confirmTimeout) == nil || n.ConfirmedSinceStart() {
			pause = n.nextConfirmDelay()
		}
	}
}

// AwaitCatchUp waits until a quorum has confirmed the state for the first time since the start. It returns early if
// there is no quorum.
func (n *Node) AwaitCatchUp(ctx context.Context) {
	if !n.ConfirmedSinceStart() && n.AwaitQuorum(ctx) {
		_ = n.confirmState(ctx, catchUpTimeout) // the node's health shows the error
	}
}

// nextConfirmDelay is confirmInterval, or longer if each barrier costs a host's log an entry. A node that
// is cut off then uses keys for up to a 60th less than the policy allows, and never for longer.
func (n *Node) nextConfirmDelay() time.Duration {
	cluster, ok := n.View().Cluster()
	log, hosted := n.HostLog()
	if !ok || !hosted || log.ReadsAreFree(func(peer replog.Peer) bool {
		var id dkek.NodeID
		return DecodeID(id[:], peer.ID) && n.IsReachable(id)
	}) {
		return confirmInterval
	}
	return max(confirmInterval, cluster.Policy.StaleTime()/60)
}

// confirmState asks for one read barrier.
func (n *Node) confirmState(ctx context.Context, wait time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, n.ScaleTimeout(wait))
	defer cancel()
	_, err := n.LatestView(ctx)
	if err != nil {
		n.freshness.barrierErr.Store(&err)
	} else {
		n.freshness.barrierErr.Store(nil)
	}
	return err
}

// StaleErr returns an [ErrStale] if the use of a key would find the state too old, as far as this node
// knows without a question. It is for a node that was in contact since its start, or whose host was
// restored.
func (n *Node) StaleErr(view *fsm.View) error {
	cluster, _ := view.Cluster()
	limit, age, why := cluster.Policy.StaleTime(), n.ViewAge(view), n.freshness.barrierErr.Load()
	if why == nil || age <= limit || age <= n.nextConfirmDelay()+n.ScaleTimeout(confirmTimeout) { // the next question may be answered
		return nil
	}
	return staleError(age, limit, *why)
}

func staleError(age, limit time.Duration, why error) error {
	return fmt.Errorf("%w: the last was %v ago, the policy allows %v: %w", ErrStale, words.Duration(age.Round(time.Second)), words.Duration(limit), why)
}

// RecentView returns a state that may be acted on, and how old it may be, or
// [ErrStale] or [ErrFenced].
func (n *Node) RecentView(ctx context.Context) (*fsm.View, time.Duration, error) {
	if err := n.FencedErr(); err != nil {
		return nil, 0, err
	}
	view, err := n.AwaitLoadedView(ctx)
	if err != nil {
		return nil, 0, err
	}
	if n.isRestorePending() { // the others may have given it up, and revoked what it allows
		if err := n.confirmAfterRestore(ctx); err != nil {
			return nil, 0, err
		}
		view = n.View()
	}
	cluster, _ := view.Cluster()
	limit := cluster.Policy.StaleTime()
	age := n.ViewAge(view)
	if age <= limit {
		return view, age, nil
	}
	n.AwaitQuorum(ctx)
	if err := n.confirmState(ctx, quickConfirmTimeout); err != nil {
		return nil, age, staleError(age, limit, err)
	}
	return n.View(), 0, nil
}

// confirmAfterRestore waits a little for the first leader after a restore, however long there has been none: the other members
// may just have started.
func (n *Node) confirmAfterRestore(ctx context.Context) error {
	election, cancel := context.WithTimeout(ctx, n.ScaleTimeout(confirmTimeout))
	defer cancel()
	for !n.hasLeader() && wait.Sleep(election, quickConfirmTimeout/20) {
	}
	return n.confirmState(ctx, quickConfirmTimeout)
}

func (n *Node) isRestorePending() bool {
	if m := n.membership.Load(); m != nil && !n.ConfirmedSinceStart() {
		own, ok := m.Log.(*replog.Raft)
		return ok && own.IsRestorePending()
	}
	return false
}

// AwaitLoadedView returns the local state. After a start the state may be empty, or a client or a key's
// newest version may be missing, as the log was read only in part. So Known first waits for a
// read barrier if the state is empty, or if there is a leader and no quorum has confirmed the
// state yet. If the program around this node was restored, no quorum will: the state from before is
// then used as without a quorum.
func (n *Node) AwaitLoadedView(ctx context.Context) (*fsm.View, error) {
	view := n.View()
	_, some := view.Cluster()
	if some && (n.ConfirmedSinceStart() || !n.hasLeader()) {
		return view, nil
	}
	n.AwaitQuorum(ctx) // an election can take longer than touch waits
	if err := n.confirmState(ctx, quickConfirmTimeout); err != nil {
		if putBack := (*hostlog.HostRestoredError)(nil); errors.As(err, &putBack) {
			view = n.View()
			if _, some = view.Cluster(); some {
				return view, nil
			}
			return nil, err // waiting does not help
		}
		if some {
			return nil, fmt.Errorf("%w: %w", ErrCatchingUp, err)
		}
		if why := n.hostStateErr(); why != nil {
			return nil, why
		}
		return nil, fmt.Errorf("%w: %w", ErrStateNotLoaded, err)
	}
	view = n.View()
	if _, ok := view.Cluster(); !ok {
		return nil, ErrStateNotLoaded
	}
	return view, nil
}

// hasLeader reports whether there is a leader. Unlike the answer of HasQuorum, this is known before
// the first entry is read.
func (n *Node) hasLeader() bool {
	_, ok := n.Leader()
	return ok
}
