package operator

import (
	"cmp"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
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
	// again, or [Operator.RefreshMembers] drops it.
	ErrMemberGone = trust.ErrMemberGone
)

// Hint returns what a person can do about an error of this package, or "" if nothing is known.
func Hint(err error) string {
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
