package verbs

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/cluster/causes"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// intent describes the ceremony that the caller wants: how to request it, and how to verify what a node has opened.
//
// A node composes the ceremony request that operators sign (api.Ceremony.Open), and that node may be malicious. The
// caller therefore signs only a request that matches both the intent and the pins: the operators and members that the
// caller has verified and stored locally.
type intent struct {
	kind            fsm.CeremonyKind
	terms           api.CeremonyTerms
	acceptOutage    bool // a rekey may erase the last device that serves a key
	allowCollection bool // operators may download the files of an escrow through the API
	// send sends the request that opens the ceremony.
	send func(context.Context) (api.Ceremony, error)
	// check returns an error if a ceremony of the right kind differs from the caller's request. It has no side effects.
	check func(*fsm.CeremonyRequest) error
	// confirm, if set, runs after check. It may prompt the caller, and may reject a choice that was left to the node.
	confirm func(context.Context, *fsm.CeremonyRequest) error
	// checkReuse, if set, returns an error if an existing ceremony that passed check must not be reused. For example,
	// the defaults that a node chose for that ceremony may differ from those that it would choose now.
	checkReuse func(*fsm.CeremonyRequest) error
	// unchanged is true if the caller set the request's IfChanged option, and a local comparison found that the request
	// would change nothing. The request is still sent, so that a node can confirm this with api.CodeUnchanged.
	unchanged bool
}

// lifetime returns how long the ceremony should remain valid.
func (i intent) lifetime() time.Duration {
	return cmp.Or(time.Duration(i.terms.ExpiresSeconds)*time.Second, time.Hour)
}

// checkPermissions returns an error unless request has exactly the permissions and the step that i asks for.
func (i intent) checkPermissions(request *fsm.CeremonyRequest) error {
	// A request of format 1 has no Step. A marker in the reason names the step, and allows the collection of files.
	requested := fsm.CeremonyRequest{
		Format: request.Format, Kind: i.kind, Reason: i.terms.Reason, AllowCollection: i.allowCollection,
		Step: fsm.StepRef(i.terms.PlanStep),
	}
	if !wire.SameSet(request.NotLostSerials(), i.terms.NotLost) {
		return fmt.Errorf("the ceremony declares that the devices %q are not lost, but --not-lost specifies %q",
			request.NotLostSerials(), i.terms.NotLost)
	}
	return cmp.Or(
		verify.Equal("acceptance of an outage", request.AcceptsOutage(), i.acceptOutage),
		verify.Equal("permission to collect files", request.AllowsCollection(), requested.AllowsCollection()),
		verify.Equal("step of a plan", request.PlanStep(), requested.PlanStep()),
	)
}

// bindRequest returns a function that calls a client method with request, for use as intent.send.
func bindRequest[R any](
	method func(context.Context, R) (api.Ceremony, error), request R,
) func(context.Context) (api.Ceremony, error) {
	return func(ctx context.Context) (api.Ceremony, error) { return method(ctx, request) }
}

// open opens a ceremony, verifies it, and adds the caller's approval if the ceremony needs approvals. If the caller
// has already opened the same ceremony, open reuses it instead (see attach). It does not wait for other approvals.
//
// prepare builds the intent from the pinned operators. It is called after the pins have been refreshed.
func (v *Verbs) open(ctx context.Context, prepare func(fsm.OperatorSet) (intent, error)) (api.Ceremony, error) {
	operators, err := v.PinnedOperators(ctx)
	if err != nil {
		return api.Ceremony{}, err
	}
	if err := v.Approver.RefreshPins(ctx); err != nil {
		return api.Ceremony{}, err
	}
	want, err := prepare(operators)
	if err != nil {
		return api.Ceremony{}, err
	}

	var differences map[string]error // by ceremony ID, the reason why an existing ceremony could not be reused
	if !want.unchanged {
		var attached api.Ceremony
		if attached, differences, err = v.attach(ctx, operators, want); err != nil {
			return attached, err
		}
		if attached.ID != "" {
			return attached, nil
		}
	}

	if err := v.CheckNotLostSupported(ctx, want.terms.NotLost); err != nil {
		return api.Ceremony{}, err
	}
	var id fsm.CeremonyID // the node uses the request ID as the ceremony ID
	rand.Read(id[:])
	opened, err := want.send(client.WithRequestID(v.WithTrace(ctx), id))
	if want.unchanged && errors.Is(err, &api.Error{Code: api.CodeUnchanged}) {
		return opened, session.ErrUnchanged
	} else if err != nil && want.unchanged {
		return opened, err
	} else if err != nil {
		// If an existing ceremony blocks the request, explain why it could not be reused.
		for other, differenceErr := range differences {
			if causes.MentionsCeremony(err, other) {
				return opened, cause.OtherCeremonyOpen.Wrap(
					fmt.Errorf("%w. That ceremony differs from your request: %v", err, differenceErr), other)
			}
		}
		hint := "no ceremony was opened; resolve the error above"
		if want.kind != fsm.CeremonyOperatorChange { // a change of the operators or the policy involves no device
			hint += " (" + hints.For(cause.CeremonyNotOpened) + ")"
		}
		return opened, hints.WrapIfCode(api.CodeWrongState, hint, err)
	}
	if !v.IsBrief() || opened.Needed <= 1 {
		v.Infof("opened ceremony %s (%s), which expires at %s", opened.ID, opened.Kind, words.Time(opened.ExpiresAt))
	}

	// A ceremony that needs no approvals is not signed, and so needs no verification. Key imports and exports are
	// verified regardless, because the caller relies on them to send or fetch keys.
	if opened.Needed == 0 && want.kind != fsm.CeremonyKeyImport && want.kind != fsm.CeremonyKeyExport {
		return opened, nil
	}
	if err := v.verifyAndConfirm(ctx, operators, opened, want); err != nil {
		return opened, v.withdraw(ctx, id, opened, err)
	}
	if opened.Needed == 0 {
		return opened, nil
	}
	approved, err := v.ApproveOpened(ctx, opened)
	if errors.Is(err, session.ErrNotConfirmed) && session.Hint(err) != "" { // its hint explains how to confirm
		return opened, err
	} else if err != nil {
		return opened, cause.CeremonyLeftOpen.Wrap(err, opened.ID)
	}
	return approved, nil
}

// checkQuorum returns an error if no node that has a quorum responds. As a side effect, the client tries the node that
// did respond first in later requests.
func (v *Verbs) checkQuorum(ctx context.Context) error {
	query := api.CeremonyListQuery{Limit: 1, WaitSeconds: 1} // a node without a quorum refuses to wait
	if _, err := v.Client.CeremonyList(v.WithTrace(ctx), query); retry.IsTransient(err) {
		return err
	}
	return ctx.Err()
}

// matchIntent parses and verifies the request of c, and returns an error if it differs from want. It does not prompt.
func (v *Verbs) matchIntent(
	ctx context.Context, operators fsm.OperatorSet, c api.Ceremony, want intent,
) (*fsm.CeremonyRequest, error) {
	request, err := v.verifyRequest(ctx, operators, c)
	if err != nil {
		return nil, err
	}
	if request.Reason != want.terms.Reason {
		return nil, fmt.Errorf("the ceremony has the reason %.80q, which you did not specify", request.Reason)
	}
	if request.Kind != want.kind {
		article := "a"
		if strings.ContainsAny(want.kind.String()[:1], "aeiou") {
			article = "an"
		}
		return nil, fmt.Errorf("the node opened a %s ceremony, not %s %s", request.Kind, article, want.kind)
	}
	if err := want.checkPermissions(request); err != nil {
		return nil, err
	}
	return request, want.check(request)
}

// verifyAndConfirm checks the ceremony c before the caller signs it. c must match want and pass want.confirm. Then
// v.Approver, which decides on the caller's behalf, must accept the ceremony's members and expiry.
func (v *Verbs) verifyAndConfirm(ctx context.Context, operators fsm.OperatorSet, c api.Ceremony, want intent) error {
	request, err := v.matchIntent(ctx, operators, c, want)
	if err != nil {
		return err
	}
	if want.confirm != nil {
		if err := want.confirm(ctx, request); err != nil {
			return err
		}
	}
	return v.Approver.CheckMembersAndExpiry(ctx, request, want.lifetime())
}

// withdraw denies a ceremony that the caller opened but will not approve, so that nobody approves it by mistake and it
// does not block the next attempt. It returns cause, the error from verifyAndConfirm, wrapped with a hint.
//
// The ceremony stays open in two cases:
//
//   - failure comes from a query, which does not show that anything is wrong with the ceremony.
//   - c already has approvals, or its ID differs from id, which the caller generated. A malicious node may have
//     returned another operator's ceremony to trick the caller into denying it.
func (v *Verbs) withdraw(ctx context.Context, id fsm.CeremonyID, c api.Ceremony, failure error) error {
	if session.IsQueryFailure(ctx, failure) {
		return cause.CeremonyLeftOpen.Wrap(failure, c.ID)
	}
	hint := hints.For(cause.CeremonyNotRequested, c.ID)
	var expiryErr *verify.ExpiryError
	switch {
	case errors.As(failure, &expiryErr):
		hint = expiryErr.Hint()
		failure = fmt.Errorf("%w. Clocks differ: %s", failure, v.describeClocks(ctx))
	case hints.Has(failure):
		hint = hints.ForError(failure)
	}
	request, err := fsm.ParseCeremonyRequest(c.Open)
	hasOwnID := err == nil && request.Ceremony == id && c.ID == id.String()
	if !hasOwnID || len(c.Approvals) > 0 {
		return cause.CeremonyLeftOpen.Wrap(failure, c.ID)
	}
	if _, err := v.SignDenial(ctx, c, ""); err != nil {
		return hints.Wrap(hints.For(cause.CeremonyUnwanted, c.ID)+"; then "+hint,
			fmt.Errorf("%w. The ceremony stays open, because it could not be denied: %v", failure, err))
	}
	return hints.Wrap(hint,
		fmt.Errorf("%w. Nothing was approved, and ceremony %s was denied on your behalf", failure, c.ID))
}

// ApproveOpened has the approver sign a ceremony that the caller opened, and reports who else must approve.
func (v *Verbs) ApproveOpened(ctx context.Context, opened api.Ceremony) (api.Ceremony, error) {
	v.ShowWarnings(opened.Warnings, opened.WarningCauses)
	approved, err := v.Approver.Approve(ctx, opened)
	// An operator may request a change to a rule without being one of its approvers.
	if opened.Kind == fsm.CeremonyKeyRule.String() && errors.Is(err, &api.Error{Code: api.CodeNotAllowed}) {
		v.Infof("%v; the key's approvers must %s", err, hints.For(cause.ApprovalNeeded, opened.ID))
		return opened, nil
	}
	if err != nil {
		return opened, err
	}
	if !v.IsBrief() || len(approved.Approvals) >= approved.Needed {
		v.Infof("signed your own approval: %d of %d", len(approved.Approvals), approved.Needed)
	}
	v.reportMissingApprovals(approved)
	return approved, nil
}

// reportMissingApprovals reports how many approvals c still needs, if any, and who can provide them.
func (v *Verbs) reportMissingApprovals(c api.Ceremony) {
	if left := c.Needed - len(c.Approvals); left > 0 {
		who := "other operators"
		if o, err := fsm.ParseCeremonyRequest(c.Open); err == nil && o.Rule != nil && o.Rule.Approvals > 0 {
			who = "other operators or the key's approvers"
		}
		v.Infof("%s needed: ask %s to %s", words.Count(left, "more approval"), who,
			hints.For(cause.ApprovalNeeded, c.ID))
	}
}

// verifyRequest parses the ceremony request of c, refreshes the pins, and verifies the request against them.
func (v *Verbs) verifyRequest(ctx context.Context, set fsm.OperatorSet, c api.Ceremony) (*fsm.CeremonyRequest, error) {
	request, err := fsm.ParseCeremonyRequest(c.Open)
	if err != nil {
		return nil, err
	}
	if err := v.Approver.RefreshPins(ctx); err != nil {
		return nil, err
	}
	if err := verify.AgainstClusterFile(v.Trust, set, c.ID, request); err != nil {
		return nil, err
	}
	return request, nil
}
