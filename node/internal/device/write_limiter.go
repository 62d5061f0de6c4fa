package device

import (
	"errors"
	"fmt"
	"maps"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

const (
	// MaxWriteAttempts is how often in a row a task may fail to write to hardware before it pauses or gives up.
	MaxWriteAttempts = 3

	// firstWritePause is the length of a task's first pause. Each further one is twice as long, up to maxWritePause.
	firstWritePause = time.Hour
	maxWritePause   = 24 * time.Hour

	// unplugSettleDelay is how long after a failed write a disconnection is attributed to that write. A card that
	// crashes at a certain command would otherwise end its own pause, and receive the command again.
	unplugSettleDelay = 3 * time.Second
)

// ErrWritePaused indicates that the node did not write to a device, because earlier attempts have failed.
var ErrWritePaused = errors.New("to avoid wear, the node pauses")

// A WriteTask identifies work that writes to a device, and that the node retries if it fails.
type WriteTask struct {
	Action string // completes the phrase "failed to", such as "load db@1"

	Version  fsm.VersionRef // the key version that the task loads or generates, if any
	Slot     hsm.Slot       // the slot that the task empties, if any
	Ceremony fsm.CeremonyID // the ceremony to which the task belongs, if any
}

// A WriteLimiter keeps retries from wearing out a device, whose memory survives only a limited number of writes.
//
// A task pauses after [MaxWriteAttempts] consecutive failures. One is never enough, because a card also signs while
// it unwraps a key, and may fail to do so only once. Unplugging the device ends all pauses. So does a restart, since
// they are not persisted.
//
// The zero value is ready for use, and its methods may be called concurrently.
type WriteLimiter struct {
	mu            sync.Mutex
	failures      map[WriteTask]writeFailure
	lastFailureAt time.Time // of any task
}

// A writeFailure describes the consecutive failures of one task.
type writeFailure struct {
	count    int
	pause    time.Duration // the length of the latest pause; zero before the first
	retryAt  time.Time
	pauseErr error // wraps ErrWritePaused and the latest failure
}

// Check returns an error if task is paused. The error wraps both [ErrWritePaused] and the task's latest failure.
func (l *WriteLimiter) Check(task WriteTask) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if failure := l.failures[task]; time.Now().Before(failure.retryAt) {
		return failure.pauseErr
	}
	return nil
}

// Record records err, which may be nil, as the result of an attempt at task in the device with the given serial
// number. It ignores the errors for which [IsFailedWrite] is false.
func (l *WriteLimiter) Record(task WriteTask, serial string, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if err == nil {
		delete(l.failures, task)
		return
	}
	if !IsFailedWrite(err) {
		return
	}

	l.lastFailureAt = time.Now()
	failure := l.failures[task]
	failure.count++
	if failure.count >= MaxWriteAttempts {
		failure.pause = min(max(2*failure.pause, firstWritePause), maxWritePause)
		failure.retryAt = time.Now().Add(failure.pause)
		failure.pauseErr = fmt.Errorf("node: device %s failed to %s (%w); %w for %v: "+
			"to retry sooner, unplug the device for 15 seconds or restart the node",
			serial, task.Action, err, ErrWritePaused, words.Duration(failure.pause))
	}
	if l.failures == nil {
		l.failures = make(map[WriteTask]writeFailure)
	}
	l.failures[task] = failure
}

// RecordUnplug discards all failures because the device was found to be unplugged, unless a write has only just
// failed. It reports whether it discarded any.
func (l *WriteLimiter) RecordUnplug() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.failures) == 0 || time.Since(l.lastFailureAt) < unplugSettleDelay {
		return false
	}
	clear(l.failures)
	return true
}

// recordErasure discards the failures that concern the contents of a device that is being erased. Those of a
// ceremony remain, because the ceremony erases the device in each attempt.
func (l *WriteLimiter) recordErasure() {
	l.mu.Lock()
	defer l.mu.Unlock()
	maps.DeleteFunc(l.failures, func(task WriteTask, _ writeFailure) bool { return task.Ceremony == fsm.CeremonyID{} })
}

// hasFailed reports whether the latest attempt at task has failed.
func (l *WriteLimiter) hasFailed(task WriteTask) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.failures[task].count > 0
}

// pausedTasks returns the error of [WriteLimiter.Check] for each paused task.
func (l *WriteLimiter) pausedTasks() map[WriteTask]error {
	l.mu.Lock()
	defer l.mu.Unlock()
	paused := make(map[WriteTask]error)
	for task, failure := range l.failures {
		if time.Now().Before(failure.retryAt) {
			paused[task] = failure.pauseErr
		}
	}
	return paused
}

// IsFailedWrite reports whether err, the result of an attempt to write to a device, counts towards
// [MaxWriteAttempts]. It does not if the attempt failed because of a pause, another program, the host's disk or a
// PIN. [RejectedPINs] limits the attempts with a wrong PIN.
func IsFailedWrite(err error) bool {
	switch {
	case err == nil, errors.Is(err, ErrWritePaused), errors.Is(err, hsm.ErrInUse), errors.Is(err, hsm.ErrStorage):
		return false
	case errors.Is(err, hsm.ErrNotLoggedIn):
		return true // the device refused the write even after a login
	}
	return !IsPINError(err)
}

// isRefusal reports whether err is the device's own response to a command, which a retry is unlikely to change.
func isRefusal(err error) bool {
	// A card's driver returns such an error for a status word that it cannot interpret.
	var statusErr interface{ StatusWord() uint16 }
	if errors.As(err, &statusErr) {
		return true
	}
	return IsKeyRejected(err) || errors.Is(err, hsm.ErrBadInput) || errors.Is(err, hsm.ErrTooLarge)
}
