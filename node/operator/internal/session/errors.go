package session

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// Package operator re-exports and documents these errors.
var (
	ErrInvalid      = errors.New("invalid request")
	ErrNotConfirmed = errors.New("not confirmed")
	ErrUnchanged    = errors.New("unchanged: the requested settings already apply, so no ceremony was opened")
	ErrMemberGone   = trust.ErrMemberGone
)

// Hint returns advice on how the user can resolve err, or "" if there is none.
func Hint(err error) string {
	if hints.Has(err) {
		return hints.ForError(err)
	}
	if apiErr, ok := errors.AsType[*api.Error](err); ok {
		return cmp.Or(apiErr.Hint, hints.Default(apiErr.Code))
	}
	return ""
}

// invalidError makes an error match [ErrInvalid] without changing its message.
type invalidError struct{ error }

func (e invalidError) Unwrap() []error { return []error{e.error, ErrInvalid} }

// Invalidf returns an error that matches [ErrInvalid].
func Invalidf(format string, args ...any) error { return invalidError{fmt.Errorf(format, args...)} }

// Blocked is the error returned when a safety check stops a plan. [Hint] returns the remedy.
type Blocked struct {
	Guard Guard
	Err   error
}

func (b *Blocked) Error() string { return b.Err.Error() }
func (b *Blocked) Unwrap() error { return b.Err }

// Guard names a check that can stop a plan. Later releases may add guards.
type Guard string

// Package operator re-exports these guards.
const (
	GuardObstacle   Guard = "obstacle"   // the nodes report a problem that prevents the next steps
	GuardOrder      Guard = "order"      // an earlier step, ceremony or rekey must finish first
	GuardBackup     Guard = "backup"     // a file is not the backup that the step needs
	GuardEscrow     Guard = "escrow"     // only the former DKEK has escrow files or share files
	GuardDevices    Guard = "devices"    // a device cannot be provisioned, is missing keys, or has a key's only copy
	GuardComparison Guard = "comparison" // the new backup is missing a key version of the old backup
)

// NewBlocked returns a [Blocked] error whose hint is remedy.
func NewBlocked(guard Guard, remedy string, err error) error {
	return &Blocked{Guard: guard, Err: hints.Wrap(remedy, err)}
}

// IsQueryFailure reports whether a check failed because it could not query the cluster, rather than
// because it found a mismatch. That is the case if ctx is done, or a node returned an error or was unreachable.
func IsQueryFailure(ctx context.Context, err error) bool {
	requestFailed := errors.As(err, new(*api.Error)) || errors.As(err, new(*client.UnreachableError))
	return err != nil && (ctx.Err() != nil || requestFailed)
}
