package operator

import (
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/gate"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

var (
	// ErrInvalid matches the errors for requests that fail local validation. No ceremony was opened.
	// A request that is rejected only by a node returns an [api.Error] instead.
	ErrInvalid = session.ErrInvalid
	// ErrNotConfirmed means that a [Question] required confirmation, but [Config].Confirm is nil.
	ErrNotConfirmed = session.ErrNotConfirmed
	// ErrUnchanged means that no ceremony was opened, because the request would change nothing. For a policy or a
	// rule, this relies on a node's unverified report.
	ErrUnchanged = session.ErrUnchanged
	// ErrMemberGone means that a pinned member is missing from a node's member list. Nothing is approved until the
	// member is listed again, or [Operator.RefreshMembers] drops it.
	ErrMemberGone = session.ErrMemberGone
	// ErrPlanDiffers means that a ceremony was not signed, because it is not what the plan permits at this point.
	ErrPlanDiffers = gate.ErrPlanDiffers
	// ErrPlanCancelled means that the caller or an operator has cancelled the plan.
	ErrPlanCancelled = engine.ErrPlanCancelled
)

// Hint returns advice on how to resolve an error from this package, or "" if there is none.
func Hint(err error) string { return session.Hint(err) }

// Blocked is the error of a [Plan] that has failed a safety check, called a guard. Find it with
// errors.As, as a *Blocked. [Hint] returns the remedy. Its fields are:
//
//	Guard Guard // the check that failed
//	Err   error // the cause, which Unwrap returns
type Blocked = session.Blocked

// Guard is a string that names a check which can stop a plan. Later releases may add guards.
type Guard = session.Guard

const (
	GuardObstacle   Guard = session.GuardObstacle   // the nodes report something that prevents the next steps
	GuardOrder      Guard = session.GuardOrder      // an earlier step, ceremony or rekey must end first
	GuardBackup     Guard = session.GuardBackup     // a file is not the backup that the step needs
	GuardEscrow     Guard = session.GuardEscrow     // only the former DKEK has escrow files or share files
	GuardDevices    Guard = session.GuardDevices    // a device cannot be provisioned, misses keys, or has a sole copy
	GuardComparison Guard = session.GuardComparison // the new backup is missing a key version of the old backup
)
