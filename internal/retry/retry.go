// Package retry helps loops that wait for a cluster. Programs outside this module cannot import it.
package retry

import (
	"context"
	"errors"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// IsTransient reports whether an error may go away by itself: a leader is being elected, or a
// node restarts.
func IsTransient(err error) bool {
	var said *api.Error
	var silent *client.UnreachableError
	if errors.As(err, &said) {
		return said.Code.Exit() == api.ExitRetry || said.Code == api.CodeUnavailable || said.Code == api.CodeTimeout
	}
	return errors.As(err, &silent)
}

// Pause waits for d. If ctx ends first, it returns the error of ctx.
func Pause(ctx context.Context, d time.Duration) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(d):
		return nil
	}
}

// IsUnknownRoute reports whether a node lacks the route of a request, as one of an older release may.
func IsUnknownRoute(err error) bool {
	said, ok := errors.AsType[*api.Error](err)
	return ok && said.Code == api.CodeNotFound && strings.Contains(said.Message, "no such route")
}
