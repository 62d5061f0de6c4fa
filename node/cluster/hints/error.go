package hints

import (
	"errors"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
)

// Wrap adds a hint to err. The new hint takes precedence over any hint that err already has.
func Wrap(hint string, err error) error { return cause.Other.Wrap(err, hint) }

// Has reports whether err has a cause, or a hint from [Wrap]. The hint of an [api.Error] does not count.
func Has(err error) bool { return cause.Of(err) != "" }

// WrapIfCode adds a hint if err is an [api.Error] with the given code and no hint. Otherwise it returns err unchanged.
func WrapIfCode(code api.Code, hint string, err error) error {
	var apiErr *api.Error
	if errors.As(err, &apiErr) && apiErr.Code == code && apiErr.Hint == "" {
		return Wrap(hint, err)
	}
	return err
}
