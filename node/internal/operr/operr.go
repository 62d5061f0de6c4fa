// Package operr adds the name of the failed operation to an error.
package operr

import (
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/node/api"
)

// Wrap returns an error that wraps err and reads "node: OPERATION: CAUSE", where format and args describe the
// operation. Package prefixes are removed from the text of err, so that "node:" is not repeated. err must not be nil.
func Wrap(err error, format string, args ...any) error {
	return &opError{fmt.Sprintf(format, args...), err}
}

type opError struct {
	op  string
	err error
}

func (e *opError) Error() string {
	// A device or an inner step may already have prefixed the same operation, which should appear only once.
	return "node: " + e.op + ": " + strings.TrimPrefix(api.Plain(e.err.Error()), e.op+": ")
}

func (e *opError) Unwrap() error { return e.err }
