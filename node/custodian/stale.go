package custodian

// This file prevents a handler from acting on a response that no quorum has confirmed.
//
// Handlers look up a key's metadata at a node, and may refuse a request on that evidence alone. A node without a quorum
// may not know that the key has since been created or enabled, so the program should receive a retryable error instead
// of a permanent one.

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"

	"github.com/keycustodian/keycustodian/node/api"
)

type trackingKey struct{}

// WithStaleTracking returns a context for a custodian's Key or Encrypt method, and a function that reports whether any
// such call used possibly stale state. With this context, Encrypt first tries to confirm the newest version with a
// quorum.
func WithStaleTracking(ctx context.Context) (_ context.Context, wasStale func() bool) {
	seen := new(atomic.Bool)
	return context.WithValue(ctx, trackingKey{}, seen), seen.Load
}

// isStaleTracked reports whether a context comes from [WithStaleTracking].
func isStaleTracked(ctx context.Context) bool { return ctx.Value(trackingKey{}) != nil }

// markStale records that a response is based on possibly stale state. It does nothing unless ctx is tracked.
func markStale(ctx context.Context) {
	if seen, ok := ctx.Value(trackingKey{}).(*atomic.Bool); ok {
		seen.Store(true)
	}
}

// checkStaleVersion checks a key that came from a node without a quorum. It returns a retryable error if ref is
// NAME@VERSION and key lists that version as not enabled.
func checkStaleVersion(key api.Key, ref string) error {
	for _, v := range key.Versions {
		if v.State != api.VersionEnabled && ref == Ref(key.Name, v.Number) {
			return &api.Error{Code: api.CodeNoQuorum, Hint: "try again, or bring the other nodes back online",
				Message: fmt.Sprintf("%s is %s according to a node that has no quorum and may be out of date",
					ref, v.State)}
		}
	}
	return nil
}

// ConfirmWithQuorum should be called before reporting that ref, which is NAME or NAME@VERSION, cannot be used. It looks
// up the version with getKey, the agent's key lookup, which applies checkStaleVersion if there is no quorum. It
// returns the lookup's error if that is a retryable API error. Otherwise it returns nil, and the refusal is justified.
func ConfirmWithQuorum(ctx context.Context, getKey func(context.Context, string) (api.Key, error), ref string) error {
	key, err := getKey(ctx, ref)
	if err == nil && !strings.Contains(ref, "@") {
		// checkStaleVersion ignores a bare NAME, so repeat the lookup with an explicit version.
		_, err = getKey(ctx, Ref(key.Name, key.Newest))
	}
	var apiErr *api.Error
	if errors.As(err, &apiErr) && apiErr.Code.Exit() == api.ExitRetry {
		return err
	}
	return nil
}
