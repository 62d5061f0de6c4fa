package helper

import (
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/internal/text/words"
)

var (
	// ErrDied means that the helper died while it had the request. Whether the request
	// was done is unknown.
	ErrDied = errors.New("the helper process died")
	// ErrNotSent means that no helper received the request.
	ErrNotSent = errors.New("the request was not sent")
	// ErrClosed means that the handle was closed.
	ErrClosed = errors.New("the helper is closed")
	// ErrLeft means that the caller stopped waiting, and that the call goes on.
	ErrLeft = errors.New("the caller stopped waiting, and the call goes on")
	// ErrLimit means that a call exceeded its limit, and that the helper was killed.
	ErrLimit = errors.New("no answer in time")
)

// CrashError is the error for a helper that crashes again after each start. It is not
// started again until Pause is over. A CrashError is an ErrNotSent.
type CrashError struct {
	Service string
	Crashes int           // in a row
	Pause   time.Duration // until a call may start it again
	Last    error         // how the last process ended
}

func (e *CrashError) Error() string {
	return fmt.Sprintf("helper %s: it crashed %d times in a row and is started again in %v at the earliest: %v",
		e.Service, e.Crashes, words.Duration(e.Pause.Round(time.Millisecond)), e.Last)
}

func (e *CrashError) Is(target error) bool { return target == ErrNotSent }

// Unwrap returns how the last process ended.
func (e *CrashError) Unwrap() error { return e.Last }
