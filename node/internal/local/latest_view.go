package local

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// The local copy of the replicated state may lag behind the cluster. If a client creates a key through
// one node and uses it at once through another, the second node may not know the key yet. A node may
// therefore grant a request from its local state, but it must not refuse one without checking the
// latest state. To obtain that, it performs a read barrier ([Node.LatestView]), which waits until the
// local state contains every acknowledged command, and requires contact with a quorum.

const (
	// readBarrierTimeout is how long a read barrier on behalf of a request may take.
	readBarrierTimeout = time.Second

	// minBarrierInterval is the minimum time between the starts of two batched read barriers.
	minBarrierInterval = 10 * time.Millisecond
)

// barrierBatcher lets concurrent calls of [Node.BatchedLatestView] share read barriers. Even an
// unauthenticated caller can provoke a refusal, so one barrier per refusal would let anybody flood
// the leader. Instead, one barrier runs at a time, and its result serves all the calls that arrived
// before it started. Barriers have sequence numbers, beginning with 1.
type barrierBatcher struct {
	startedSeq atomic.Uint64 // sequence number of the most recently started barrier

	lock         wait.Lock // held while a barrier runs; guards the following fields
	startedAt    time.Time // when barrier startedSeq started
	completedSeq uint64    // sequence number of the most recent barrier that has a result
	err          error     // result of barrier completedSeq
}

// BatchedLatestView is like [Node.LatestView], but shares a rate-limited read barrier with
// concurrent calls, and times out quickly. It is meant for rechecking a request that the local
// state refuses.
func (n *Node) BatchedLatestView(ctx context.Context) (*fsm.View, error) {
	n.AwaitQuorum(ctx) // the first election can take longer than the timeout below

	batch := &n.barrierBatch
	seqAtArrival := batch.startedSeq.Load()

	// Allow time for two barriers: one that is already running, and the next one.
	waitCtx, cancel := context.WithTimeout(ctx, 2*n.ScaleTimeout(readBarrierTimeout+minBarrierInterval))
	defer cancel()
	if err := batch.lock.Acquire(waitCtx); err != nil {
		return nil, err
	}
	defer batch.lock.Release()

	// A barrier that started before this call arrived could miss a command that was acknowledged in
	// between. So the last result can be shared only if its barrier started after the arrival, that is,
	// while this call waited for the lock. Otherwise run a new barrier.
	if batch.completedSeq <= seqAtArrival {
		if delay := minBarrierInterval - time.Since(batch.startedAt); delay > 0 {
			if !wait.Sleep(waitCtx, delay) {
				return nil, waitCtx.Err()
			}
		}
		batch.startedAt = time.Now()
		seq := batch.startedSeq.Add(1)
		_, err := n.latestViewWithTimeout(waitCtx)
		if err != nil && waitCtx.Err() != nil {
			// This call was cancelled or ran out of time. Do not store that failure, so that the next
			// waiting call runs a barrier of its own.
			return nil, err
		}
		batch.completedSeq, batch.err = seq, err
	}

	if batch.err != nil {
		return nil, batch.err
	}
	return n.View(), nil
}

// latestViewWithTimeout calls [Node.LatestView] with a time limit of [readBarrierTimeout].
func (n *Node) latestViewWithTimeout(ctx context.Context) (*fsm.View, error) {
	ctx, cancel := context.WithTimeout(ctx, n.ScaleTimeout(readBarrierTimeout))
	defer cancel()
	return n.LatestView(ctx)
}

// BestEffortView returns the view for a read-only request. The view is never nil.
//
// If a quorum responds promptly, the view is the latest state and barrierErr is nil. Otherwise the
// view is the local state, which may be stale or empty, and barrierErr says why it is unconfirmed.
func (n *Node) BestEffortView(ctx context.Context) (view *fsm.View, barrierErr error) {
	hasQuorum := n.AwaitQuorum(ctx)
	return n.bestEffortView(ctx, hasQuorum)
}

// BestEffortViewNoWait is like [Node.BestEffortView], but does not wait for the first election
// after the node has started. It is meant for diagnostic requests.
func (n *Node) BestEffortViewNoWait(ctx context.Context) (view *fsm.View, barrierErr error) {
	return n.bestEffortView(ctx, n.HasQuorum())
}

func (n *Node) bestEffortView(ctx context.Context, hasQuorum bool) (view *fsm.View, barrierErr error) {
	if !hasQuorum {
		return n.View(), replog.ErrNoLeader
	}
	view, err := n.latestViewWithTimeout(ctx)
	if err != nil {
		return n.View(), err
	}
	return view, nil
}

// DecideWithRecheck calls decide with view and returns its result, unless that is a refusal which a
// stale view could have caused (see [IsStateRefusal]). In that case it returns the decision for the
// latest state, or an [UnconfirmedError] if it cannot obtain the latest state.
//
// Since decide may be called twice, it must have no side effects when it refuses.
func (n *Node) DecideWithRecheck(ctx context.Context, view *fsm.View, decide func(*fsm.View) error) error {
	decideErr := decide(view)
	if !IsStateRefusal(decideErr) {
		return decideErr
	}
	latest, err := n.BatchedLatestView(ctx)
	switch {
	case err != nil:
		return UnconfirmedError(decideErr, err)
	case latest == view:
		return decideErr // view was not stale after all
	}
	return decide(latest)
}

// IsStateRefusal reports whether err is a refusal that depends on the replicated state, such as an
// unknown key or a missing permission, so that a newer state might allow the request.
func IsStateRefusal(err error) bool {
	if err == nil || errors.Is(err, replog.ErrOutcomeUnknown) {
		return false
	}

	var code api.Code
	if apiErr, ok := errors.AsType[*api.Error](err); ok {
		code = apiErr.Code
	} else if fsmErr, ok := errors.AsType[*fsm.Error](err); ok {
		code = api.Code(fsmErr.Code)
	}

	// CodeTooLarge is listed because a request for a batch of key operations can have more inputs than the
	// client's rate limit allows, and that limit is part of the state.
	switch code {
	case api.CodeNotFound, api.CodeNotAllowed, api.CodeForbidden, api.CodeWrongState, api.CodeConflict,
		api.CodeUnapproved, api.CodeLimited, api.CodeTooLarge:
		return true
	}
	return errors.Is(err, ErrForbidden) || errors.Is(err, ErrNoDKEK) || errors.Is(err, ErrRebuilding)
}

// UnconfirmedError returns the error for a refusal that could not be checked against the latest
// state, because the read barrier failed with barrierErr.
//
// The error wraps [replog.ErrNoLeader], which tells the requester to retry. It quotes refusalErr
// but does not wrap it, so that no caller treats the refusal as final.
func UnconfirmedError(refusalErr, barrierErr error) error {
	if !errors.Is(barrierErr, replog.ErrNoLeader) {
		barrierErr = replog.WrapNoLeader(barrierErr)
	}
	refusal := api.Plain(refusalErr.Error()) // without package prefixes such as "fsm: "
	return fmt.Errorf("node: this node's state may be stale, so it cannot confirm the result (%s): %w",
		refusal, barrierErr)
}
