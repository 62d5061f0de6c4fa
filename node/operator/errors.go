package operator

import (
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/gate"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

var (
	// ErrInvalid matches the errors of requests that are wrong in themselves. Nothing was opened.
	// What only a node refuses is an [api.Error] instead.
	ErrInvalid = session.ErrInvalid
	// ErrNotConfirmed means that there was a [Question], and no [Config].Confirm to answer it.
	ErrNotConfirmed = session.ErrNotConfirmed
	// ErrUnchanged means that nothing was opened, because what was asked for is in force. For a policy or a rule, that
	// is a node's word.
	ErrUnchanged = session.ErrUnchanged
	// ErrMemberGone means that a node's list lacks a pinned member. Nothing is approved until the member is listed
	// again, or [Operator.RefreshMembers] drops it.
	ErrMemberGone = session.ErrMemberGone
	// ErrPlanDiffers means that a ceremony was not signed, because it is not what the plan permits at this point.
	ErrPlanDiffers = gate.ErrPlanDiffers
	// ErrPlanCancelled means that the caller or an operator has cancelled the plan.
	ErrPlanCancelled = engine.ErrPlanCancelled
)

// Hint returns what a person can do about an error of this package, or "" if nothing is known.
func Hint(err error) string { return session.Hint(err) }

// Blocked is the error of a procedure or a plan that a guard has stopped. Find it with errors.As, as a
// *Blocked. [Hint] returns the remedy. Its fields are:
//
//	Guard Guard // the check that failed
//	Err   error // the cause, which Unwrap returns
type Blocked = session.Blocked

// Guard is a string that names a check which can stop a procedure. Later releases may add guards.
type Guard = session.Guard

const (
	GuardObstacle   Guard = session.GuardObstacle   // the nodes report something that prevents the next steps
	GuardOrder      Guard = session.GuardOrder      // an earlier step, ceremony or rekey must end first
	GuardBackup     Guard = session.GuardBackup     // a file is not the backup that the step needs
	GuardEscrow     Guard = session.GuardEscrow     // people have files of the former DKEK only
	GuardDevices    Guard = session.GuardDevices    // a device cannot be refilled, lacks its keys, or alone has a key
	GuardComparison Guard = session.GuardComparison // the new backup lacks a key version of the old one
)
