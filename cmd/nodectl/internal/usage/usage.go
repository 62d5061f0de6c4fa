// Package usage parses the durations, names and files that a user specifies in a flag or a setting, and reports an
// invalid one as an [Error]. It also locates the pages of the manual that a message refers to.
//
// It is the part of the command line that the daemon shares with the other commands. Unlike package cli, it therefore
// imports nothing of the operator's program.
package usage

import "fmt"

// Error reports an invalid command line or setting. Its exit code is 2.
type Error struct {
	Cause   error
	Command string // the command whose help the hint refers to; empty means the root
}

func (e *Error) Error() string { return e.Cause.Error() }
func (e *Error) Unwrap() error { return e.Cause }

// Errorf returns an [Error] with a formatted message.
func Errorf(format string, args ...any) error {
	return &Error{Cause: fmt.Errorf(format, args...)}
}
