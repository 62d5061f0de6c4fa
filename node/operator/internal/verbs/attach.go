package verbs

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// attach continues the caller's open ceremony for the same request. If there is none, it returns a zero Ceremony, and
// for the ID of each open one of this kind, how it differs. It never denies.
func (v *Verbs) attach(
	ctx context.Context, set fsm.OperatorSet, want intent,
) (_ api.Ceremony, differences map[string]error, _ error) {
	list, err := v.Client.CeremonyList(v.WithTrace(ctx), api.CeremonyListQuery{Open: true, Limit: api.MaxPage})
	if err != nil && !errors.Is(err, &api.Error{Code: api.CodeForbidden}) { // the request itself explains that better
		return api.Ceremony{}, nil, err
	}
	differences = map[string]error{}
	for _, listed := range list.Ceremonies {
		if listed.Kind != want.kind.String() || wire.HasEnded(listed) || !v.Approver.MayReuseCeremony(listed.Reason) {
			continue
		}
		if err := v.checkQuorum(ctx); err != nil { // it may have ended
			return api.Ceremony{}, nil, err
		}
		_, caller, err := v.Signer(ctx)
		if err != nil {
			return api.Ceremony{}, nil, err
		}
		c, err := v.Client.CeremonyShow(v.WithTrace(ctx), api.CeremonyQuery{ID: listed.ID})
		if err == nil {
			err = v.checkReusable(ctx, set, c, want, caller)
		}
		// Without an answer this may still be the same request, so no second ceremony is opened.
		if session.IsQueryFailure(ctx, err) && !errors.Is(err, &api.Error{Code: api.CodeNotFound}) {
			return api.Ceremony{}, nil, err
		} else if err != nil {
			differences[listed.ID] = err
			continue
		}
		v.Infof("attached to ceremony %s (%s), which you opened before, until %s", c.ID, c.Kind, words.Time(c.ExpiresAt))
		if err := v.verifyAndConfirm(ctx, set, c, want); err != nil {
			return c, nil, hints.Wrap(stillOpenHint(c), err)
		}
		signed := wire.IsApprovedBy(c, caller)
		if c.State == api.CeremonyOpen && !signed {
			c, err = v.ApproveOpened(ctx, c)
		} else if c.State == api.CeremonyOpen {
			v.reportMissingApprovals(c)
		}
		return c, nil, err
	}
	return api.Ceremony{}, differences, nil
}

// checkReusable returns an error unless a ceremony is the one that a node would open for the caller's request now.
func (v *Verbs) checkReusable(ctx context.Context, set fsm.OperatorSet, c api.Ceremony, want intent, caller string) error {
	o, err := v.matchIntent(ctx, set, c, want)
	if err != nil {
		return err
	}
	expires := time.UnixMilli(o.Expires)
	switch lifetime := expires.Sub(c.OpenedAt); {
	case o.Requester(set).String() != caller:
		return errors.New("somebody else asked for it: to agree, run nodectl ceremony approve " + c.ID)
	case wire.HasEnded(c) || time.Now().After(expires):
		return errors.New("it has ended or expired")
	case !v.Approver.AcceptsLifetime(lifetime, want.lifetime()):
		return fmt.Errorf("it lasts %s, until %s, and %s was asked for", words.Duration(lifetime.Round(time.Minute)),
			words.Time(expires), words.Duration(want.lifetime()))
	case want.checkReuse != nil:
		return want.checkReuse(o)
	}
	return nil
}

// checkRespondingNode checks that id is the node that answers, which is the default if a request names no node.
func (v *Verbs) checkRespondingNode(ctx context.Context, id dkek.NodeID) error {
	status, err := v.Client.ClusterStatus(v.WithTrace(ctx))
	return cmp.Or(err, verify.Equal("node", v.NodeName(id), status.Node.Name))
}
