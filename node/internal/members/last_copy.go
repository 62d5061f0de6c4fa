package members

import (
	"context"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
)

// A device can hold keys that the replicated state does not list, for example after the cluster was
// restored from an older backup. Such keys are quarantined until an operator adopts or deletes them.
// They exist only in devices, and the device of a removed member is usually wiped. A removal is
// therefore refused if no working device of another member has a copy, unless an operator accepts that.
// So is the removal of the last working device that can hold one of the cluster's keys.

// A LastCopyError is the refusal to remove a member that has the last working device for a key, or may have the last
// copy of a quarantined key. It wraps an [*fsm.Error].
type LastCopyError struct{ error }

// Unwrap returns the underlying [*fsm.Error].
func (e LastCopyError) Unwrap() error { return e.error }

// lastCopyContextKey is the context key that [WithLastCopyAccepted] sets.
type lastCopyContextKey struct{}

// WithLastCopyAccepted returns a copy of ctx under which [Manager.Propose] removes a member despite a
// [LastCopyError]. The caller must have checked that an operator requested this.
//
// The other way to accept the loss is [fsm.MemberRemove.AcceptLoss], which also waives the check that
// enough shares remain, and needs approvals under dual control.
//
// WithLastCopyAccepted needs no approvals, since the removal itself erases nothing. Moreover, each node
// reports its own quarantined keys, so a stolen node could invent one to make its removal wait for approvals.
func WithLastCopyAccepted(ctx context.Context) context.Context {
	return context.WithValue(ctx, lastCopyContextKey{}, true)
}

// checkLastCopies returns a [LastCopyError] if there is a reason for one, unless the loss was accepted with
// removal.AcceptLoss or [WithLastCopyAccepted].
func checkLastCopies(ctx context.Context, facts safety.Facts, leaving *fsm.Member, removal *fsm.MemberRemove) error {
	var reasons []string
	if lastDevice := facts.DescribeLastDevice(leaving.ID); lastDevice != "" {
		reasons = append(reasons, lastDevice+": "+safety.LastDeviceRemedy)
	}
	if copies := facts.DescribeLastCopies(leaving.ID); copies != "" {
		reasons = append(reasons, leaving.Name+" may have "+copies+": "+hints.For(cause.QuarantineAtRisk))
	}
	lossAccepted := removal.AcceptLoss || ctx.Value(lastCopyContextKey{}) != nil
	if reasons == nil || lossAccepted {
		return nil
	}
	refusal := &fsm.Error{Code: fsm.WrongState, Message: strings.Join(reasons, "; ")}
	return LastCopyError{refusal.WithCause(cause.RemovesLastCopy, leaving.Name)}
}
