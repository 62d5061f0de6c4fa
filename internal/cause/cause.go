// Package cause lets a library report why an operation failed, without advising a command.
//
// A library's error states what failed. If users can do something about it, the library adds a [Kind] and its operands
// with [Kind.Wrap]. The table in package node/cluster/hints words the advice for each Kind, and the command line, the
// console and the API's hint all show that wording. The comment of each Kind names its operands, in order.
package cause

import (
	"errors"
	"fmt"
)

// A Kind identifies a situation that has a remedy. Kinds are not stored, and may change in any release.
type Kind string

// Other has one operand, which is the advice itself. It is for advice that names no command and is needed only once.
const Other Kind = "other"

// Wrap returns an error that has the text and the chain of err, and whose cause is k. It overrides any cause that err
// already has. The operands are the names and values that the remedy requires. They must not include a secret.
func (k Kind) Wrap(err error, operands ...any) error {
	return &Error{Kind: k, Operands: operands, err: err}
}

// New returns an error with a formatted message, whose cause is k. k must have no operands.
func (k Kind) New(format string, args ...any) error { return k.Wrap(fmt.Errorf(format, args...)) }

// Error is an error with a cause.
type Error struct {
	Kind     Kind
	Operands []any
	err      error
}

func (e *Error) Error() string { return e.err.Error() }
func (e *Error) Unwrap() error { return e.err }

// Of returns the outermost cause in the chain of err, or "" if there is none.
func Of(err error) Kind {
	if e, ok := errors.AsType[*Error](err); ok {
		return e.Kind
	}
	return ""
}
