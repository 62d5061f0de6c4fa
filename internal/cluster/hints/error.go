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

// With adds a hint to err. It hides any hint that err has.
func With(hint string, err error) error { return &Error{Cause: err, Hint: hint} }

// ForCode adds a hint to a refusal with this code, if the node gave none.
func ForCode(code api.Code, hint string, err error) error {
	var said *api.Error
	if errors.As(err, &said) && said.Code == code && said.Hint == "" {
		return With(hint, err)
	}
	return err
}
