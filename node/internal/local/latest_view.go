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

const (
	// readBarrierTimeout is how long a request waits for a read barrier.
	readBarrierTimeout = time.Second
	// minBarrierInterval is the least time between the beginnings of two read barriers for refusals.
	minBarrierInterval = 10 * time.Millisecond
)

// barrierBatcher are the read barriers for refusals. Anybody can cause a refusal, so there is one at a
// time, and it serves all who came before it began.
type barrierBatcher struct {
	startedSeq atomic.Uint64 // the number of the last one

	lock         wait.Lock // guards the rest
	startedAt    time.Time
	completedSeq uint64 // the number of the last one that has a result
	err          error  // that result
}

// BatchedLatestView is Consistent for a request that the local state refuses. It waits about a second, and
// shares its read barrier with other such requests.
func (n *Node) BatchedLatestView(ctx context.Context) (*fsm.View, error) {
	n.AwaitQuorum(ctx) // the first election can take longer than that
	r := &n.barrierBatch
	before := r.startedSeq.Load()
	waiting, cancel := context.WithTimeout(ctx, 2*n.ScaleTimeout(readBarrierTimeout+minBarrierInterval))
	defer cancel()
	if err := r.lock.Take(waiting); err != nil {
		return nil, err
	}
	defer r.lock.Give()
	if r.completedSeq <= before {
		if pause := minBarrierInterval - time.Since(r.startedAt); pause > 0 && !wait.Sleep(waiting, pause) {
			return nil, waiting.Err()
		}
		r.startedAt = time.Now()
		number := r.startedSeq.Add(1)
		_, err := n.latestViewWithTimeout(waiting)
		if err != nil && waiting.Err() != nil {
			return nil, err // only this caller's time is over
		}
		r.completedSeq, r.err = number, err
	}
	if r.err != nil {
		return nil, r.err
	}
	return n.View(), nil
}

func (n *Node) latestViewWithTimeout(ctx context.Context) (*fsm.View, error) {
	ctx, cancel := context.WithTimeout(ctx, n.ScaleTimeout(readBarrierTimeout))
	defer cancel()
	return n.LatestView(ctx)
}

// BestEffortView returns the state for a request that reads: the newest one if a majority answers soon.
// Otherwise it returns the local state, which may be empty, and why that is not confirmed.
func (n *Node) BestEffortView(ctx context.Context) (view *fsm.View, unconfirmed error) {
	return n.bestEffortView(ctx, n.AwaitQuorum(ctx))
}

// BestEffortViewNoWait is Look for a diagnosis: it does not wait for the first election after a start.
func (n *Node) BestEffortViewNoWait(ctx context.Context) (view *fsm.View, unconfirmed error) {
	return n.bestEffortView(ctx, n.HasQuorum())
}

func (n *Node) bestEffortView(ctx context.Context, hasQuorum bool) (view *fsm.View, unconfirmed error) {
	if !hasQuorum {
		return n.View(), replog.ErrNoLeader
	}
	view, err := n.latestViewWithTimeout(ctx)
	if err != nil {
		return n.View(), err
	}
	return view, nil
}

// DecideWithRecheck returns what decide says of a state. If that is a refusal, the state may lack what another
// node has just acknowledged. So Decide then returns what decide says of the newest state, or an
// [UnconfirmedError] if there is no majority to ask. decide must have no effect when it refuses.
func (n *Node) DecideWithRecheck(ctx context.Context, view *fsm.View, decide func(*fsm.View) error) error {
	refusal := decide(view)
	if !IsStateRefusal(refusal) {
		return refusal
	}
	newest, err := n.BatchedLatestView(ctx)
	switch {
	case err != nil:
		return UnconfirmedError(refusal, err)
	case newest == view:
		return refusal
	}
	return decide(newest)
}

// IsStateRefusal reports whether an error is an answer that a newer state may not give.
func IsStateRefusal(err error) bool {
	if err == nil || errors.Is(err, replog.ErrOutcomeUnknown) {
		return false
	}
	var code api.Code
	if said := (*api.Error)(nil); errors.As(err, &said) {
		code = said.Code
	} else if refused := (*fsm.Error)(nil); errors.As(err, &refused) {
		code = api.Code(refused.Code)
	}
	switch code {
	case api.CodeNotFound, api.CodeNotAllowed, api.CodeForbidden, api.CodeWrongState, api.CodeConflict,
		api.CodeUnapproved, api.CodeLimited, api.CodeTooLarge: // the last: more inputs than a limit allows
		return true
	}
	return errors.Is(err, ErrForbidden) || errors.Is(err, ErrNoDKEK) || errors.Is(err, ErrRebuilding)
}

// UnconfirmedError turns a refusal by a state that may be old into an error that says to try again. It has
// only the text of the refusal, so that no caller acts on it. why is the error of the read barrier.
func UnconfirmedError(refusal, why error) error {
	if !errors.Is(why, replog.ErrNoLeader) {
		why = replog.WrapNoLeader(why)
	}
	return fmt.Errorf("node: this node's state may be stale; as far as it knows, %s: %w", api.Plain(refusal.Error()), why)
}
