package fsm

import (
	"fmt"
)

// Code says what kind of refusal an [Error] is. The text crosses the wire and
// never changes. A Code is itself an error: errors.Is(err, fsm.NotFound).
type Code string

const (
	BadRequest  Code = "bad_request"  // malformed or over a limit; never retry it unchanged
	NotFound    Code = "not_found"    // what it names does not exist
	Exists      Code = "exists"       // the name, ID or address is taken
	NotAllowed  Code = "not_allowed"  // this actor may not, or a signature does not verify
	Conflict    Code = "conflict"     // it contradicts what is recorded
	Expired     Code = "expired"      // its time has passed
	TooMany     Code = "too_many"     // a table is full
	WrongState  Code = "wrong_state"  // not legal in the present state
	UnknownKind Code = "unknown_kind" // this version does not know the command
	Unapproved  Code = "unapproved"   // the key's rule, or dual control, demands approvals that are missing
)

// Codes returns all codes.
func Codes() []Code {
	return []Code{BadRequest, NotFound, Exists, NotAllowed, Conflict, Expired, TooMany, WrongState, UnknownKind, Unapproved}
}

func (c Code) Error() string { return string(c) }

// Error is a command's refusal. Its code is the same on every node; builds may word
// it differently.
type Error struct {
	Code    Code   `cbor:"1,keyasint"`
	Message string `cbor:"2,keyasint"`
}

func (e *Error) Error() string { return "fsm: " + e.Message }

// Unwrap returns the code, for errors.Is.
func (e *Error) Unwrap() error { return e.Code }

// refuse makes a refusal. It cuts the text to the length that a request row may keep.
func refuse(code Code, format string, args ...any) *Error {
	message := fmt.Sprintf(format, args...)
	if len(message) > MaxErrorMessageLen {
		message = message[:MaxErrorMessageLen]
	}
	return &Error{Code: code, Message: sanitiseText(message)}
}
