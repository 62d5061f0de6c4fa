package hints

import (
	"errors"

	"github.com/keycustodian/keycustodian/node/api"
)

// Error is an error with a hint, which tells the user what to do.
type Error struct {
	Cause error
	Hint  string
}

func (e *Error) Error() string { return e.Cause.Error() }
func (e *Error) Unwrap() error { return e.Cause }

// Wrap adds a hint to err. The new hint takes precedence over any hint that err already has.
func Wrap(hint string, err error) error { return &Error{Cause: err, Hint: hint} }

// WrapIfCode adds a hint if err is an [api.Error] with the given code and no hint. Otherwise it returns err unchanged.
func WrapIfCode(code api.Code, hint string, err error) error {
	var apiErr *api.Error
	if errors.As(err, &apiErr) && apiErr.Code == code && apiErr.Hint == "" {
		return Wrap(hint, err)
	}
	return err
}
