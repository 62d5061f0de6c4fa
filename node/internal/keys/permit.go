package keys

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Under dual control, some changes, such as adding a client or deleting a key, need the approval
// of several operators. An fsm.Permit describes one such change, and the operators approve it in a permit
// ceremony. The code in this file opens that ceremony and waits for the approvals.
//
// The state machine checks the approved permit, and consumes it when it applies the change. A change to a
// device is not made by the state machine, so there the node consumes the permit with a separate command,
// fsm.PermitUsed.

// ProposeWithPermit proposes command by calling propose. If this node's state shows that the command
// needs a permit, it obtains one with [Keys.AwaitPermit] first. That state may be stale, so the cluster
// may still refuse the command as unapproved. ProposeWithPermit then obtains the permit, and calls
// propose a second time.
func (k *Keys) ProposeWithPermit(ctx context.Context, command fsm.Command, propose func() error) error {
	missingPermit := func(view *fsm.View) *fsm.Permit {
		command.Time = k.node.AgreedTime().UnixMilli() // MissingPermit does a dry run, which needs a time
		return fsm.MissingPermit(view, command)
	}
	if missingPermit(k.node.View()) == nil {
		if err := propose(); !errors.Is(err, fsm.Unapproved) {
			return err
		}
		// The command does need approvals, which a stale local state may not have shown.
	}

	if err := k.AwaitPermit(ctx, missingPermit); err != nil {
		return err
	}
	// The state may have changed during the wait. For example, a restore may have dropped the approval
	// rule of the key that command changes. So repeat the checks that the state machine cannot make.
	if err := k.CheckChange(ctx, command.Body); err != nil {
		return err
	}
	return propose()
}

// AwaitPermit waits until a change needs no further approval. missingPermit must return the permit
// that the change still needs in the given state, or nil if it needs none.
//
// AwaitPermit opens a ceremony for the permit, unless [findPermitCeremony] finds an open or a denied one.
// It returns an error if the ceremony is denied or ends without approval.
//
// The [ApprovalOptions] in ctx specify how long to wait for approvals. After that time, the error has the
// code [api.CodeUnapproved]. The ceremony stays open, so the caller can retry once it is approved.
func (k *Keys) AwaitPermit(ctx context.Context, missingPermit func(*fsm.View) *fsm.Permit) error {
	options := approvalOptionsFrom(ctx)
	start := time.Now()
	membership, err := k.node.Membership()
	if err != nil {
		return err
	}
	// Bring the local state up to date, since it may be missing the ceremony or its approvals.
	if _, err := k.node.BatchedLatestView(ctx); err != nil {
		return err
	}

	hadCeremony := false // this call has opened or found a ceremony
	for {
		changed := membership.State.Changed() // before reading the state, so that no change is missed
		view := k.node.View()
		permit := missingPermit(view)
		if permit == nil {
			return nil
		}

		now := k.node.CurrentLogTime(view)
		ceremony := findPermitCeremony(view, permit, options.Reason, now)
		switch {
		case ceremony == nil && hadCeremony:
			return &fsm.Error{
				Code:    fsm.Expired,
				Message: fmt.Sprintf("the request to %s expired or was closed before it was approved", permit),
			}
		case ceremony == nil:
			if err := k.openPermitCeremony(ctx, options, permit); err != nil {
				return err
			}
			hadCeremony = true
			continue
		case ceremony.Outcome == fsm.OutcomeDenied:
			return &api.Error{
				Code:    api.CodeNotAllowed,
				Message: fmt.Sprintf("ceremony %v was denied %s", ceremony.ID, ceremony.Detail),
				Hint:    "to request approval again before the denied ceremony expires, specify a different reason",
			}
		}
		hadCeremony = true

		waitLeft := options.Wait - time.Since(start)
		untilExpiry := time.Duration(ceremony.Expires-now) * time.Millisecond
		if waitLeft <= 0 {
			return permitPendingError(view, ceremony, permit, untilExpiry)
		}
		// Add a millisecond, because a ceremony counts as expired only after ceremony.Expires.
		if err := k.awaitStateChange(ctx, changed, min(waitLeft, untilExpiry+time.Millisecond)); err != nil {
			return fmt.Errorf("node: ceremony %v is still waiting for approvals: %w", ceremony.ID, err)
		}
	}
}

// findPermitCeremony returns an open ceremony whose permit allows the same change as permit.
//
// If there is no open ceremony, it may return a denied one, so that a retry does not put the same request
// to the operators again. A denial counts only if that ceremony was requested with the same reason, and
// the set of operators has not changed since.
//
// It returns nil if it finds neither. It ignores ceremonies that have expired at the time now, which is
// in Unix milliseconds.
func findPermitCeremony(view *fsm.View, permit *fsm.Permit, reason string, now int64) (denied *fsm.Ceremony) {
	cluster, _ := view.Cluster()
	for c := range view.CeremoniesExceptKeyUses() {
		if c.Kind != fsm.CeremonyPermit || now > c.Expires {
			continue
		}
		request, err := fsm.ParseCeremonyRequest(c.Open) // Open is the encoded request
		if err != nil || !request.Permit.Covers(permit) {
			continue
		}
		if c.Outcome == fsm.OutcomeOpen {
			return c
		}
		if c.Outcome != fsm.OutcomeDenied || request.Reason != reason {
			continue
		}
		operatorsAtOpening := request.Govern // each new set of operators has a new number
		if operatorsAtOpening.Number == cluster.Operators.Number {
			denied = c
		}
	}
	return denied
}

// openPermitCeremony opens a ceremony for permit. If another node has just opened one, it instead
// brings the local state up to date, so that the caller finds that ceremony.
func (k *Keys) openPermitCeremony(ctx context.Context, options ApprovalOptions, permit *fsm.Permit) error {
	ctx, cancel := local.WithProposeTimeout(ctx)
	defer cancel()
	if permit.Rotate != nil || permit.FullWait {
		feature := "the request to " + permit.String() + " needs approvals, which"
		if err := k.node.RequireCommandVersion(ctx, fsm.KeyPermitsSince, feature); err != nil {
			return err
		}
	}
	// openCeremony prepares a ceremony request, and has the callback complete it.
	err := k.openCeremony(ctx, options, func(_ context.Context, view *fsm.View, request *fsm.CeremonyRequest) error {
		request.Kind = fsm.CeremonyPermit
		request.Permit = permit
		if name := permit.RuleKeyName(); name != "" {
			request.Rule = view.Rule(name).Ref()
		}
		request.Purpose = fmt.Sprintf("%.200s", permit)
		return nil
	})
	if errors.Is(err, fsm.Exists) {
		_, err = k.node.LatestView(ctx)
	}
	return err
}

// permitPendingError returns the error that reports which ceremony the change is waiting for,
// and how many approvals it has so far.
func permitPendingError(view *fsm.View, ceremony *fsm.Ceremony, permit *fsm.Permit, untilExpiry time.Duration) error {
	cluster, _ := view.Cluster()
	request, err := fsm.ParseCeremonyRequest(ceremony.Open)
	if err != nil {
		return err
	}
	needed := view.Needed(ceremony, request, cluster.Operators)
	approvers, hint := "operators", hints.For(cause.AwaitsOperators, ceremony.ID)
	if view.RuleOf(request).RequiresApproval() {
		approvers, hint = "operators and the key's approvers", hints.For(cause.AwaitsBoth, ceremony.ID)
	}
	// Dual control is not always the reason: adding a client that fetches backups needs a permit regardless, and so
	// does a new version of a key with an approval rule.
	prefix := ""
	if view.DualControl() {
		prefix = "dual control: "
	}
	return &api.Error{
		Code: api.CodeUnapproved,
		Message: prefix + fmt.Sprintf(
			"%s must approve the request to %s: ceremony %v has %d of %d approvals",
			approvers, permit, ceremony.ID, len(ceremony.Approvals), needed),
		Hint: hint,
		Pending: &api.Pending{
			Ceremony:    ceremony.ID.String(),
			Approvals:   len(ceremony.Approvals),
			Needed:      needed,
			SecondsLeft: int64(untilExpiry / time.Second),
		},
	}
}
