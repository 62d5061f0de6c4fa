package verbs

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// attach makes a repeated command idempotent, for example after an interruption. It looks for an unfinished ceremony
// that the caller opened and that matches want, the description of the requested ceremony. It verifies that ceremony
// against the pinned operators, and adds the caller's approval if that is still needed. It never denies a ceremony.
//
// If none matches, attach returns a zero Ceremony, and differences maps the ID of each compared ceremony to the reason
// why it was rejected.
func (v *Verbs) attach(
	ctx context.Context, operators fsm.OperatorSet, want intent,
) (_ api.Ceremony, differences map[string]error, _ error) {
	list, err := v.Client.CeremonyList(v.WithTrace(ctx), api.CeremonyListQuery{Open: true, Limit: api.MaxPage})
	// If the caller may not list ceremonies, the request itself will produce a clearer error.
	if err != nil && !errors.Is(err, &api.Error{Code: api.CodeForbidden}) {
		return api.Ceremony{}, nil, err
	}
	differences = map[string]error{}
	for _, listed := range list.Ceremonies {
		// v.Approver decides for either a person or a step of a plan. A step considers only the ceremonies that carry
		// its own reason, while a person's command considers all of them.
		if listed.Kind != want.kind.String() || wire.HasEnded(listed) || !v.Approver.MayReuseCeremony(listed.Reason) {
			continue
		}
		if err := v.checkQuorum(ctx); err != nil { // a stale node may list a ceremony that has ended
			return api.Ceremony{}, nil, err
		}
		_, caller, err := v.Signer(ctx)
		if err != nil {
			return api.Ceremony{}, nil, err
		}
		c, err := v.Client.CeremonyShow(v.WithTrace(ctx), api.CeremonyQuery{ID: listed.ID})
		if err == nil {
			err = v.checkReusable(ctx, operators, c, want, caller)
		}
		// After a failed query, it is unknown whether the ceremony matches, so fail rather than open a duplicate.
		// "Not found" is a definite result, and counts as a mismatch.
		if session.IsQueryFailure(ctx, err) && !errors.Is(err, &api.Error{Code: api.CodeNotFound}) {
			return api.Ceremony{}, nil, err
		} else if err != nil {
			differences[listed.ID] = err
			continue
		}

		v.Infof("resuming ceremony %s (%s), which you opened earlier; it expires at %s",
			c.ID, c.Kind, words.Time(c.ExpiresAt))
		if err := v.verifyAndConfirm(ctx, operators, c, want); err != nil {
			return c, nil, cause.CeremonyLeftOpen.Wrap(err, c.ID)
		}
		if c.State != api.CeremonyOpen { // the ceremony already has enough approvals
			return c, nil, nil
		}
		if wire.IsApprovedBy(c, caller) {
			v.reportMissingApprovals(c)
			return c, nil, nil
		}
		c, err = v.ApproveOpened(ctx, c)
		return c, nil, err
	}
	return api.Ceremony{}, differences, nil
}

// checkReusable returns an error unless c is unfinished and equivalent to the ceremony that a node would open for want
// now. caller is the fingerprint of the caller's key.
func (v *Verbs) checkReusable(
	ctx context.Context, operators fsm.OperatorSet, c api.Ceremony, want intent, caller string,
) error {
	request, err := v.matchIntent(ctx, operators, c, want)
	if err != nil {
		return err
	}
	expires := time.UnixMilli(request.Expires)
	switch lifetime := expires.Sub(c.OpenedAt); {
	case request.Requester(operators).String() != caller:
		return errors.New("someone else requested it; to approve it, " + hints.For(cause.ApprovalNeeded, c.ID))
	case wire.HasEnded(c) || time.Now().After(expires):
		return errors.New("the ceremony has ended or expired")
	case !v.Approver.AcceptsLifetime(lifetime, want.lifetime()):
		return fmt.Errorf("the ceremony is valid for %s (until %s), but you requested %s",
			words.Duration(lifetime.Round(time.Minute)), words.Time(expires), words.Duration(want.lifetime()))
	case want.checkReuse != nil:
		return want.checkReuse(request)
	}
	return nil
}

// checkRespondingNode returns an error unless id identifies the node that responds to the client. If a request names no
// node, the responding node chooses itself, so an earlier ceremony that chose a different node is not equivalent.
func (v *Verbs) checkRespondingNode(ctx context.Context, id dkek.NodeID) error {
	status, err := v.Client.ClusterStatus(v.WithTrace(ctx))
	return cmp.Or(err, verify.Equal("node", v.NodeName(id), status.Node.Name))
}
