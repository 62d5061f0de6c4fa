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
	// readTimeout is how long a request waits for a read barrier.
	readTimeout = time.Second
	// refusalPause is the least time between the beginnings of two read barriers for refusals.
	refusalPause = 10 * time.Millisecond
)

// refusalReads are the read barriers for refusals. Anybody can cause a refusal, so there is one at a
// time, and it serves all who came before it began.
type refusalReads struct {
	begun atomic.Uint64 // the number of the last one

	turn  wait.Lock // guards the rest
	began time.Time
	ended uint64 // the number of the last one that has a result
	err   error  // that result
}

// Newest is Consistent for a request that the local state refuses. It waits about a second, and
// shares its read barrier with other such requests.
func (n *Node) Newest(ctx context.Context) (*fsm.View, error) {
	n.AwaitQuorum(ctx) // the first election can take longer than that
	r := &n.refusalReads
	before := r.begun.Load()
	waiting, cancel := context.WithTimeout(ctx, 2*n.Stretch(readTimeout+refusalPause))
	defer cancel()
	if err := r.turn.Take(waiting); err != nil {
		return nil, err
	}
	defer r.turn.Give()
	if r.ended <= before {
		if pause := refusalPause - time.Since(r.began); pause > 0 && !wait.Sleep(waiting, pause) {
			return nil, waiting.Err()
		}
		r.began = time.Now()
		number := r.begun.Add(1)
		_, err := n.consistentSoon(waiting)
		if err != nil && waiting.Err() != nil {
			return nil, err // only this caller's time is over
		}
		r.ended, r.err = number, err
	}
	if r.err != nil {
		return nil, r.err
	}
	return n.View(), nil
}

func (n *Node) consistentSoon(ctx context.Context) (*fsm.View, error) {
	ctx, cancel := context.WithTimeout(ctx, n.Stretch(readTimeout))
	defer cancel()
	return n.Consistent(ctx)
}

// Look returns the state for a request that reads: the newest one if a majority answers soon.
// Otherwise it returns the local state, which may be empty, and why that is not confirmed.
func (n *Node) Look(ctx context.Context) (view *fsm.View, unconfirmed error) {
	return n.look(ctx, n.AwaitQuorum(ctx))
}

// LookNow is Look for a diagnosis: it does not wait for the first election after a start.
func (n *Node) LookNow(ctx context.Context) (view *fsm.View, unconfirmed error) {
	return n.look(ctx, n.HasQuorum())
}

func (n *Node) look(ctx context.Context, hasQuorum bool) (view *fsm.View, unconfirmed error) {
	if !hasQuorum {
		return n.View(), replog.ErrNoLeader
	}
	view, err := n.consistentSoon(ctx)
	if err != nil {
		return n.View(), err
	}
	return view, nil
}

// Decide returns what decide says of a state. If that is a refusal, the state may lack what another
// node has just acknowledged. So Decide then returns what decide says of the newest state, or an
// [Unconfirmed] if there is no majority to ask. decide must have no effect when it refuses.
func (n *Node) Decide(ctx context.Context, view *fsm.View, decide func(*fsm.View) error) error {
	refusal := decide(view)
	if !IsRefusal(refusal) {
		return refusal
	}
	newest, err := n.Newest(ctx)
	switch {
	case err != nil:
		return Unconfirmed(refusal, err)
	case newest == view:
		return refusal
	}
	return decide(newest)
}

// IsRefusal reports whether an error is an answer that a newer state may not give.
func IsRefusal(err error) bool {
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

// Unconfirmed turns a refusal by a state that may be old into an error that says to try again. It has
// only the text of the refusal, so that no caller acts on it. why is the error of the read barrier.
func Unconfirmed(refusal, why error) error {
	if !errors.Is(why, replog.ErrNoLeader) {
		why = replog.NoLeader(why)
	}
	return fmt.Errorf("node: this node's state may be stale; as far as it knows, %s: %w", api.Plain(refusal.Error()), why)
}
