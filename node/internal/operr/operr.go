// Package operr adds the name of the failed operation to an error.
package operr

import (
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/node/api"
)

// Wrap adds to err what was being done. The text names package node only once, whatever err was
// wrapped in before.
func Wrap(err error, format string, args ...any) error {
	return &opError{fmt.Sprintf(format, args...), err}
}

type opError struct {
	op  string
	err error
}

func (e *opError) Error() string {
	// A device, or a step, may have named the operation already.
	return "node: " + e.op + ": " + strings.TrimPrefix(api.Plain(e.err.Error()), e.op+": ")
}

func (e *opError) Unwrap() error { return e.err }
