// Package retry provides helpers for code that polls a cluster or retries requests. They classify errors and detect
// stale reads, which are responses from a node whose state no quorum has confirmed. Such a response has a non-zero
// StateAge. Its API may change in any release.
package retry

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/causes"
)

// IsTransient reports whether a request that failed with err may succeed later without intervention, for example
// because a leader is being elected or a node is restarting.
func IsTransient(err error) bool {
	var apiErr *api.Error
	var unreachableErr *client.UnreachableError
	if errors.As(err, &apiErr) {
		return apiErr.Code.Exit() == api.ExitRetry ||
			apiErr.Code == api.CodeUnavailable || apiErr.Code == api.CodeTimeout
	}
	return errors.As(err, &unreachableErr)
}

// Sleep waits for d. If ctx is done first, it returns ctx.Err().
func Sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(d):
		return nil
	}
}

// IsUnknownRoute reports whether err means that the node does not implement the requested API route, as can happen
// if it runs the previous release.
func IsUnknownRoute(err error) bool {
	return causes.FromError(err) == api.CauseUnknownRoute
}

// StaleReadError returns the error for a command that would otherwise skip work on the basis of a stale read.
func StaleReadError() error {
	return &api.Error{
		Code: api.CodeNoQuorum, Hint: "try again, or bring the other nodes back online",
		Message: "cannot determine what is left to do: the node has no quorum, so its state may be stale",
	}
}

// FetchConfirmedPolicy fetches the cluster's policy for a command that will modify it and write it back. A stale read
// is an error, because the write could still reach a node that has a quorum, and would then undo newer settings.
func FetchConfirmedPolicy(ctx context.Context, c *client.Client) (policy api.Policy, err error) {
	resp, err := c.Do(ctx, api.PolicyShow, nil, &policy)
	if err == nil && resp.StateAge != 0 {
		return api.Policy{}, &api.Error{
			Code: api.CodeNoQuorum, Hint: "try again, or bring the other nodes back online",
			Message: "cannot read the current policy because the node has no quorum; nothing was changed",
		}
	}
	return policy, err
}

// TrackStaleReads returns a context that records stale reads. checkStale returns [StaleReadError] if any successful
// request with that context was a stale read, and otherwise nil. The context replaces any trace that
// [client.WithTrace] has attached to ctx.
func TrackStaleReads(ctx context.Context) (_ context.Context, checkStale func() error) {
	var stale atomic.Bool
	record := func(resp client.Answer, err error) {
		isStaleRead := err == nil && resp.StateAge != 0
		stale.CompareAndSwap(false, isStaleRead) // once set, the flag is never cleared
	}
	// The client calls trace when a request starts, and the returned function when the request completes.
	trace := func(route string) func(client.Answer, error) { return record }
	return client.WithTrace(ctx, trace), func() error {
		if stale.Load() {
			return StaleReadError()
		}
		return nil
	}
}
