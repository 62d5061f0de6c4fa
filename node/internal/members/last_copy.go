package members

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
)

// A device can hold keys that the replicated state does not list, for example after the cluster was
// restored from an older backup. Such keys are quarantined until an operator adopts or deletes them.
// They exist only in devices, and the device of a removed member is usually wiped. A removal is
// therefore refused if no working device of another member has a copy, unless an operator accepts that.

// A LastCopyError is the refusal to remove a member that may have the last copy of a quarantined key.
// It wraps an [*fsm.Error].
type LastCopyError struct{ error }

// Unwrap returns the underlying [*fsm.Error].
func (e LastCopyError) Unwrap() error { return e.error }

// lastCopyContextKey is the context key that [WithLastCopyAccepted] sets.
type lastCopyContextKey struct{}

// WithLastCopyAccepted returns a copy of ctx under which [Manager.Propose] removes a member even if
// it may have the last copy of a quarantined key. The caller must have checked that an operator
// requested this.
//
// The other way to accept the loss is [fsm.MemberRemove.AcceptLoss], which also waives the check that
// enough shares remain, and needs approvals under dual control.
//
// WithLastCopyAccepted needs no approvals, since the removal itself erases nothing. Moreover, each node
// reports its own quarantined keys, so a stolen node could invent one to make its removal wait for approvals.
func WithLastCopyAccepted(ctx context.Context) context.Context {
	return context.WithValue(ctx, lastCopyContextKey{}, true)
}

// checkLastCopies returns a [LastCopyError] if the leaving member may have the last copy of a
// quarantined key, unless that was accepted with removal.AcceptLoss or [WithLastCopyAccepted].
// facts describes the members' devices, including their quarantined keys.
func checkLastCopies(ctx context.Context, facts safety.Facts, leaving *fsm.Member, removal *fsm.MemberRemove) error {
	description := facts.DescribeLastCopies(leaving.ID) // "" if the member has no last copy
	lossAccepted := removal.AcceptLoss || ctx.Value(lastCopyContextKey{}) != nil
	if description == "" || lossAccepted {
		return nil
	}
	return LastCopyError{&fsm.Error{
		Code: fsm.WrongState,
		Message: fmt.Sprintf(
			"%s may have %s: %s. To remove the node and lose those keys, run nodectl cluster remove %[1]s "+
				"--accept-loss. "+
				"If the node was stolen, run nodectl node replace %[1]s --stolen",
			leaving.Name, description, safety.AdoptRemedy),
	}}
}
