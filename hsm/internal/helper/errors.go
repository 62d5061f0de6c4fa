package helper

import (
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/internal/text/words"
)

var (
	// ErrDied means that the helper died after the request was sent. The outcome of the request is unknown.
	ErrDied = errors.New("the helper process died")
	// ErrNotSent means that no helper received the request.
	ErrNotSent = errors.New("the request was not sent")
	// ErrClosed means that [Helper.Close] was called.
	ErrClosed = errors.New("the helper process has been shut down")
	// ErrLeft means that the caller abandoned a call, which continues in the background. See [Helper.CallFor].
	ErrLeft = errors.New("the caller stopped waiting, but the call is still running")
	// ErrLimit means that a call timed out, and that the helper was killed as a result.
	ErrLimit = errors.New("the helper process did not respond in time")
)

// CrashError means that a helper has crashed repeatedly and will not be restarted until Pause has elapsed.
// It matches [ErrNotSent] in [errors.Is].
type CrashError struct {
	Service string
	Crashes int           // the number of consecutive crashes
	Pause   time.Duration // the time until a call may restart the helper
	Last    error         // why the last process exited or failed to start
}

func (e *CrashError) Error() string {
	return fmt.Sprintf("helper %s: the process crashed %d times in a row and will not be restarted for at least %v: %v",
		e.Service, e.Crashes, words.Duration(e.Pause.Round(time.Millisecond)), e.Last)
}

// Is reports whether target is [ErrNotSent].
func (e *CrashError) Is(target error) bool { return target == ErrNotSent }

// Unwrap returns e.Last.
func (e *CrashError) Unwrap() error { return e.Last }
