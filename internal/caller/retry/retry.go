// Package retry helps loops that wait for a cluster. Programs outside this module cannot import it.
package retry

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/internal/cluster/causes"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// IsTransient reports whether an error may go away by itself: a leader is being elected, or a
// node restarts.
func IsTransient(err error) bool {
	var apiErr *api.Error
	var unreachableErr *client.UnreachableError
	if errors.As(err, &apiErr) {
		return apiErr.Code.Exit() == api.ExitRetry || apiErr.Code == api.CodeUnavailable || apiErr.Code == api.CodeTimeout
	}
	return errors.As(err, &unreachableErr)
}

// Sleep waits for d. If ctx ends first, it returns the error of ctx.
func Sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(d):
		return nil
	}
}

// IsUnknownRoute reports whether a node lacks the route of a request, as one of an older release may.
func IsUnknownRoute(err error) bool {
	return causes.FromError(err) == api.CauseUnknownRoute
}

// StaleReadError is the error of a command that would skip work because of a state that may be old.
func StaleReadError() error {
	return &api.Error{
		Code: api.CodeNoQuorum, Hint: "try again, or bring the other nodes back",
		Message: "no majority confirms the state of the node that answers, so it is not known what is left to do",
	}
}

// FetchConfirmedPolicy returns the policy for a command that builds a change on it. A policy that may be old is an error,
// because the change would undo newer settings, and could still reach a node with a majority.
func FetchConfirmedPolicy(ctx context.Context, c *client.Client) (policy api.Policy, err error) {
	resp, err := c.Do(ctx, api.PolicyShow, nil, &policy)
	if err == nil && resp.StateAge != 0 {
		return api.Policy{}, &api.Error{
			Code: api.CodeNoQuorum, Hint: "try again, or bring the other nodes back",
			Message: "no majority confirms the policy of the node that answers, so nothing was changed",
		}
	}
	return policy, err
}

// TrackStaleReads returns a context for requests, and a function that returns [StaleReadError] if one of them was answered
// from a state that may be old. It replaces any trace of ctx.
func TrackStaleReads(ctx context.Context) (_ context.Context, checkStale func() error) {
	var stale atomic.Bool
	record := func(resp client.Answer, err error) { stale.CompareAndSwap(false, err == nil && resp.StateAge != 0) }
	return client.WithTrace(ctx, func(string) func(client.Answer, error) { return record }), func() error {
		if stale.Load() {
			return StaleReadError()
		}
		return nil
	}
}
