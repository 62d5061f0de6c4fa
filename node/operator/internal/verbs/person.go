package verbs

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// interactiveApprover is the [Approver] for a person who has just made or reviewed a request. It passes every prompt
// and warning on to that person.
type interactiveApprover struct{ *session.Session }

// NewInteractive returns Verbs that prompt the session's user for each confirmation.
func NewInteractive(s *session.Session) *Verbs {
	return &Verbs{Session: s, Approver: interactiveApprover{s}}
}

func (p interactiveApprover) RefreshPins(ctx context.Context) error { return p.Trust.Refresh(ctx) }

func (p interactiveApprover) WarnIfUnseen(find func() []string) {
	for _, text := range find() {
		p.Warnf("%s", text)
	}
}

// MayReuseCeremony reports whether an open ceremony with the given reason may be an earlier attempt at the person's
// request. It always returns true, so every open ceremony of the same kind is compared with the request in full. If one
// of them differs and blocks the request, the error can then describe the difference.
func (interactiveApprover) MayReuseCeremony(string) bool { return true }

// AcceptsLifetime accepts an earlier attempt whose lifetime, got, is within a minute of the requested one.
func (interactiveApprover) AcceptsLifetime(got, want time.Duration) bool {
	return (got - want).Abs() <= time.Minute
}

// CheckMembersAndExpiry prompts the person to confirm the members in request that they have not accepted yet. It then
// checks the ceremony's expiry against the requested lifetime.
func (p interactiveApprover) CheckMembersAndExpiry(
	ctx context.Context, request *fsm.CeremonyRequest, lifetime time.Duration,
) error {
	if err := p.ConfirmNewMembers(ctx, request); err != nil {
		return err
	}
	// The expiry is checked last, so that an expiry error implies that the rest matches.
	return verify.Expiry(request, lifetime, p.ClockSkew)
}

func (p interactiveApprover) Approve(ctx context.Context, c api.Ceremony) (api.Ceremony, error) {
	return p.SignApproval(ctx, c)
}

// SendGuarded calls send, whose request may need a permit: the operators' approval of one change under dual control.
// A node then opens a ceremony to collect the approvals. SendGuarded adds the caller's own approval if matches reports
// that the permit covers the request and nothing more.
//
// The ceremony's ID arrives in one of two ways. If the client waits for approvals, it passes the ID to its progress
// callback. Otherwise the request fails with an error that contains the ID, and is sent again after the approval.
func (p interactiveApprover) SendGuarded(
	ctx context.Context, send func(context.Context) error, matches func(*fsm.Permit) bool,
) error {
	options := p.Client.ApprovalFor(ctx)
	var lastSeen string // the ID of the last ceremony passed to approveOnce
	approveOnce := func(pending api.Pending) (signed bool) {
		if pending.Ceremony == lastSeen {
			return false
		}
		lastSeen = pending.Ceremony
		signed, err := NewInteractive(p.Session).approvePermit(ctx, matches, pending.Ceremony, options.Expires)
		if err != nil {
			p.Warnf("could not add your own approval: %s", hints.Explain(err))
		}
		return signed
	}
	showProgress := options.Progress
	options.Progress = func(pending api.Pending) {
		if signed := approveOnce(pending); signed {
			pending.Approvals++
		}
		if pending.Approvals < pending.Needed && showProgress != nil {
			showProgress(pending)
		}
	}
	err := send(client.WithApproval(ctx, options))
	if apiErr, ok := errors.AsType[*api.Error](err); ok && apiErr.Pending != nil {
		if signed := approveOnce(*apiErr.Pending); signed {
			return send(ctx) // the caller's approval may have been the last one needed
		}
	}
	return err
}

// approvePermit verifies and approves the dual control ceremony that a request is waiting for, and reports whether it
// signed. It does nothing if the caller is not an operator or has already approved, or if the ceremony is not a permit.
func (v *Verbs) approvePermit(
	ctx context.Context, matches func(*fsm.Permit) bool, id string, lifetime time.Duration,
) (bool, error) {
	if v.Trust.File == nil || v.Trust.File.Operators == nil {
		return false, nil // without pinned operators, the ceremony cannot be verified
	}
	_, caller, err := v.Signer(ctx)
	if err != nil {
		return false, err
	}
	c, err := v.Client.CeremonyShow(v.WithTrace(ctx), api.CeremonyQuery{ID: id})
	if errors.Is(err, &api.Error{Code: api.CodeForbidden}) {
		return false, nil // the caller is a client
	} else if err != nil {
		return false, err
	}
	if c.Kind != fsm.CeremonyPermit.String() || wire.IsApprovedBy(c, caller) {
		return false, nil
	}
	operators, err := v.PinnedOperators(ctx)
	if err != nil {
		return false, err
	}
	request, err := v.verifyRequest(ctx, operators, c)
	if err != nil {
		return false, err
	}
	if request.Permit == nil || request.Permit.By.String() != caller || !matches(request.Permit) {
		return false, cause.CeremonyNeedsReview.Wrap(
			fmt.Errorf("ceremony %s could not be matched with your request", c.ID), c.ID)
	}
	// A ceremony's default lifetime of one hour is always acceptable.
	if time.Until(time.UnixMilli(request.Expires)) > max(lifetime, time.Hour)+v.ClockSkew {
		return false, cause.CeremonyNeedsReview.Wrap(
			fmt.Errorf("ceremony %s expires later than you requested", c.ID), c.ID)
	}
	_, err = v.ApproveOpened(ctx, c)
	return err == nil, err
}

// CheckApproval returns the verified request of c. It returns an error if c has ended or expired, or if it conflicts
// with the operators and members that are pinned in the caller's cluster file.
func (v *Verbs) CheckApproval(ctx context.Context, c api.Ceremony) (*fsm.CeremonyRequest, error) {
	if err := verify.CeremonyNotEnded(c); err != nil {
		return nil, err
	}
	operators, err := v.PinnedOperators(ctx)
	if err != nil {
		return nil, err
	}
	request, err := v.verifyRequest(ctx, operators, c)
	if errors.Is(err, trust.ErrMemberGone) {
		return nil, cause.ApprovalMemberGone.Wrap(err)
	}
	if err != nil {
		return nil, hints.Wrap("do not approve this ceremony; check with the other operators", err)
	}
	if err := verify.NotExpired(request, v.ClockSkew); err != nil {
		return nil, hints.Wrap("open a new ceremony; if this one should not have expired yet, correct the wrong clock",
			fmt.Errorf("%w. Clocks: %s", err, v.describeClocks(ctx)))
	}
	return request, nil
}
