package operator

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

var (
	// ErrInvalid matches the errors of requests that are wrong in themselves. Nothing was opened.
	// What only a node refuses is an [api.Error] instead.
	ErrInvalid = errors.New("invalid request")
	// ErrNotConfirmed means that there was a [Question], and no [Config].Confirm to answer it.
	ErrNotConfirmed = errors.New("not confirmed")
	// ErrUnchanged means that nothing was opened, because what was asked for is in force. For a policy or a rule, that
	// is a node's word.
	ErrUnchanged = errors.New("unchanged: this is already in force, so no ceremony was opened")
	// ErrMemberGone means that a node's list lacks a pinned member. Nothing is approved until the member is listed
	// again, or RefreshMembers drops it.
	ErrMemberGone = trust.ErrMemberGone
)

// hintOf returns what a person can do about an error of this package, or "" if nothing is known.
func hintOf(err error) string {
	if hinted, ok := errors.AsType[*hints.Error](err); ok {
		return hinted.Hint
	}
	if refusal, ok := errors.AsType[*api.Error](err); ok {
		return cmp.Or(refusal.Hint, hints.Of(refusal.Code))
	}
	return ""
}

type invalidError struct{ error }

func (e invalidError) Unwrap() []error { return []error{e.error, ErrInvalid} }

// invalid returns an error that matches [ErrInvalid].
func invalid(format string, args ...any) error { return invalidError{fmt.Errorf(format, args...)} }

// Blocked is the error of a procedure that a guard has stopped. [hintOf] returns the remedy.
type Blocked struct {
	Guard Guard
	Err   error
}

func (b *Blocked) Error() string { return b.Err.Error() }
func (b *Blocked) Unwrap() error { return b.Err }

// Guard names a check that can stop a procedure. Later releases may add guards.
type Guard string

const (
	GuardObstacle   Guard = "obstacle"   // the nodes report something that prevents the next steps
	GuardOrder      Guard = "order"      // an earlier step, ceremony or rekey must end first
	GuardBackup     Guard = "backup"     // a file is not the backup that the step needs
	GuardEscrow     Guard = "escrow"     // people have files of the former DKEK only
	GuardDevices    Guard = "devices"    // a device cannot be refilled, lacks its keys, or is the last one for a key
	GuardComparison Guard = "comparison" // the new backup lacks a key version of the old one
)

func blocked(guard Guard, remedy string, err error) error {
	return &Blocked{Guard: guard, Err: hints.With(remedy, err)}
}

// isIncomplete reports whether a check failed because it got no answer, and not because it found a difference.
func isIncomplete(ctx context.Context, err error) bool {
	return err != nil &&
		(ctx.Err() != nil || errors.As(err, new(*api.Error)) || errors.As(err, new(*client.UnreachableError)))
}
