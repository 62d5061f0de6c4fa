package hostlog

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// AttachTimeout is the time that a program has to attach its log before a node calls that a fault.
const AttachTimeout = 5 * time.Second

// awaitAttach waits until the program has attached its log. It reports false if ctx ends first.
func (l *Log) awaitAttach(ctx context.Context) bool {
	overdue := time.After(AttachTimeout)
	for {
		select {
		case <-l.config.Replica.logAttached:
			return true
		case <-overdue:
			l.config.Logger.Warn("this node gets no state and can change nothing", "reason", ErrNotAttached)
		case <-ctx.Done():
			return false
		}
	}
}

// ResultError says that the program's state machine does not return what Replica.Apply returned. So
// the outcome of the command is unknown: it is an ErrOutcomeUnknown.
type ResultError struct{ got any }

func (e *ResultError) Error() string {
	return fmt.Sprintf("the host's log answered with %T, and not with what Replica.Apply returned", e.got)
}

// Is makes the error an ErrOutcomeUnknown.
func (e *ResultError) Is(target error) bool { return target == replog.ErrOutcomeUnknown }

// ErrNotCommand refuses an entry that cannot be a command of any version.
var ErrNotCommand = &fsm.Error{Code: fsm.WrongState, Message: "the host's log gave Replica.Apply an entry that is no command: it is skipped. " +
	"Replica.Apply must get exactly the bytes that RaftOptions.Tag or HostLog.Append was given: the program's state machine has to cut its tag off first"}

// explainNonCommand names the likely cause if the state has skipped an entry because it is no command. The
// state does not keep this answer.
func explainNonCommand(result any, entry []byte) any {
	applied, ok := result.(fsm.Result)
	if !ok || applied.Err == nil || !isNonCommand(entry) {
		return result
	}
	applied.Err = ErrNotCommand
	return applied
}

// isNonCommand tells an entry that is no command from one of a later version, whose kind is unknown.
func isNonCommand(entry []byte) bool {
	_, err := fsm.Decode(entry)
	fromLaterVersion := errors.Is(err, fsm.ErrUnknownKind) && entry[0] == fsm.EnvelopeFormat
	return err != nil && !fromLaterVersion
}
