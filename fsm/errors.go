package fsm

import (
	"fmt"

	"github.com/keycustodian/keycustodian/internal/cause"
)

// A Code classifies an [Error]. Codes are stored in the replicated state and sent between nodes, so
// their values never change. A Code is itself an error, which lets callers write
// errors.Is(err, fsm.NotFound).
type Code string

const (
	// BadRequest means that the command is malformed or exceeds a limit. It should not be retried
	// unchanged.
	BadRequest Code = "bad_request"
	// NotFound means that something to which the command refers does not exist.
	NotFound Code = "not_found"
	// Exists means that a name, ID or address is already in use.
	Exists Code = "exists"
	// NotAllowed means that the requester or the action is not permitted, or that a signature is invalid.
	NotAllowed Code = "not_allowed"
	// Conflict means that the command contradicts what the state has recorded.
	Conflict Code = "conflict"
	// Expired means that something on which the command relies, such as a join token, has expired.
	Expired Code = "expired"
	// TooMany means that a table or a list has reached its limit.
	TooMany Code = "too_many"
	// WrongState means that the command is not possible in the current state.
	WrongState Code = "wrong_state"
	// UnknownKind means that this build, or the cluster's command version, does not support the
	// command.
	UnknownKind Code = "unknown_kind"
	// Unapproved means that a key's approval rule or dual control requires approvals that have not
	// been given.
	Unapproved Code = "unapproved"
)

// Codes returns all codes that an [Error] can have.
func Codes() []Code {
	return []Code{
		BadRequest, NotFound, Exists, NotAllowed, Conflict, Expired, TooMany, WrongState, UnknownKind, Unapproved,
	}
}

// Error returns the code's value, such as "not_found".
func (c Code) Error() string { return string(c) }

// An Error is a refusal: the reason why the state machine does not accept a command. All nodes
// record the same Code for a refused command, but the Message can differ between releases.
type Error struct {
	Code    Code   `cbor:"1,keyasint"`
	Message string `cbor:"2,keyasint"`

	cause error // wraps Code; nil unless set by WithCause
}

// Error returns the message, prefixed with the name of the package.
func (e *Error) Error() string { return "fsm: " + e.Message }

// Unwrap returns e.Code or an error that wraps it, so that [errors.Is] can match the code.
func (e *Error) Unwrap() error {
	if e.cause != nil {
		return e.cause
	}
	return e.Code
}

// WithCause sets the cause from which the advice to the user is derived, and returns e. The cause is not stored with
// the refusal, so a retry that receives a stored result has none.
func (e *Error) WithCause(kind cause.Kind, operands ...any) *Error {
	e.cause = kind.Wrap(e.Code, operands...)
	return e
}

// refuse returns a refusal with a formatted message. The message can quote untrusted input, is
// stored with the request's result, and is shown in terminals. refuse therefore truncates it to
// [MaxErrorMessageLen] bytes, and replaces control characters and invalid UTF-8.
func refuse(code Code, format string, args ...any) *Error {
	message := fmt.Sprintf(format, args...)
	if len(message) > MaxErrorMessageLen {
		message = message[:MaxErrorMessageLen]
	}
	return &Error{Code: code, Message: sanitiseText(message)}
}
