package hostlog

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// A host program that shares its log with a node has three duties towards the node's [Replica]. It must
// attach the log, pass the node's commands to Apply unchanged, and return the result of Apply from its own
// state machine. This file diagnoses a mistake in each of them.

// AttachTimeout is how long a node waits for [Replica.Attach] before it reports a problem.
const AttachTimeout = 5 * time.Second

// awaitAttach waits until the host has attached its log. It returns false if ctx is done first.
func (l *Log) awaitAttach(ctx context.Context) bool {
	overdue := time.After(AttachTimeout)
	for {
		select {
		case <-l.config.Replica.logAttached:
			return true
		case <-overdue:
			l.config.Logger.Warn("this node cannot receive or change the cluster's state", "reason", ErrNotAttached)
		case <-ctx.Done():
			return false
		}
	}
}

// ResultError indicates that the host's state machine did not return the result of [Replica.Apply].
// The outcome of the command is therefore unknown, and the error matches ErrOutcomeUnknown.
type ResultError struct{ got any }

func (e *ResultError) Error() string {
	return fmt.Sprintf("the host program's log returned a value of type %T instead of the result of Replica.Apply",
		e.got)
}

// Is reports whether target is ErrOutcomeUnknown.
func (e *ResultError) Is(target error) bool { return target == replog.ErrOutcomeUnknown }

// ErrNotCommand is the result of applying an entry that cannot be a command of any version. Typically, the
// host added a tag to distinguish the entry from its own entries, and did not remove that tag.
var ErrNotCommand = &fsm.Error{Code: fsm.WrongState,
	Message: "the host's log gave Replica.Apply an entry that is no command: the entry was skipped. " +
		"Replica.Apply must receive exactly the bytes that were passed to RaftOptions.Tag or HostLog.Append, " +
		"so the program's state machine must remove its tag first. Fix the program, and restart it"}

// explainNonCommand returns result, with its error replaced by [ErrNotCommand] if the entry was skipped
// because it is not a command. That error names the likely cause, and is not stored in the state.
func explainNonCommand(result any, entry []byte) any {
	applied, ok := result.(fsm.Result)
	if !ok || applied.Err == nil || !isNonCommand(entry) {
		return result
	}
	applied.Err = ErrNotCommand
	return applied
}

// isNonCommand reports whether entry is neither a command that this build can decode nor a command
// of an unknown kind, which a later version may have written.
func isNonCommand(entry []byte) bool {
	_, err := fsm.Decode(entry)
	// Commands of every version start with the byte EnvelopeFormat.
	fromLaterVersion := errors.Is(err, fsm.ErrUnknownKind) && entry[0] == fsm.EnvelopeFormat
	return err != nil && !fromLaterVersion
}
