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
	"github.com/keycustodian/keycustodian/internal/caller/retry"
	"github.com/keycustodian/keycustodian/internal/cluster/causes"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
)

// intent is a ceremony that the caller wants.
type intent struct {
	kind  fsm.CeremonyKind
	terms api.CeremonyTerms
	// acceptOutage and allowCollection are those fields of the request.
	acceptOutage, allowCollection bool
	// send asks a node to open it.
	send func(context.Context) (api.Ceremony, error)
	// check returns an error unless a ceremony request of this kind is what was asked for. It has no side effects.
	check func(*fsm.CeremonyRequest) error
	// confirm, if set, may still refuse what the node was free to choose.
	confirm func(context.Context, *fsm.CeremonyRequest) error
	// checkReuse, if set, decides whether to attach to an earlier ceremony request that has passed check. It also
	// compares what a node was free to choose, such as defaults, with what it would choose now.
	checkReuse func(*fsm.CeremonyRequest) error
	// unchanged says that the request has IfChanged, and equals the pins and what a node reports.
	unchanged bool
}

func (i intent) lifetime() time.Duration {
	return cmp.Or(time.Duration(i.terms.ExpiresSeconds)*time.Second, time.Hour)
}

// checkPermissions returns an error unless a ceremony request permits what was asked for. A field and its marker are
// equivalent, so a request also attaches to a ceremony from before an upgrade.
func (i intent) checkPermissions(o *fsm.CeremonyRequest) error {
	requested := fsm.CeremonyRequest{
		Kind: i.kind, Reason: i.terms.Reason, AcceptOutage: i.acceptOutage, AllowCollection: i.allowCollection,
	}
	return cmp.Or(
		verify.Equal("acceptance of an outage", o.AcceptsOutage(), requested.AcceptsOutage()),
		verify.Equal("permission to collect files", o.AllowsCollection(), requested.AllowsCollection()),
	)
}

// bindRequest binds a request to the client's method for its route.
func bindRequest[R any](
	method func(context.Context, R) (api.Ceremony, error), request R,
) func(context.Context) (api.Ceremony, error) {
	return func(ctx context.Context) (api.Ceremony, error) { return method(ctx, request) }
}

// open opens a ceremony or attaches to it, verifies it, and signs the caller's own approval. It calls prepare once the
// pins are up to date.
func (v *Verbs) open(ctx context.Context, prepare func(fsm.OperatorSet) (intent, error)) (api.Ceremony, error) {
	set, err := v.PinnedOperators(ctx)
	if err != nil {
		return api.Ceremony{}, err
	}
	if err := v.Approver.RefreshPins(ctx); err != nil {
		return api.Ceremony{}, err
	}
	want, err := prepare(set)
	if err != nil {
		return api.Ceremony{}, err
	}
	var differences map[string]error
	if !want.unchanged {
		var attached api.Ceremony
		if attached, differences, err = v.attach(ctx, set, want); err != nil {
			return attached, err
		}
		if attached.ID != "" {
			return attached, nil
		}
	}
	var id fsm.CeremonyID // of the request and of the ceremony
	rand.Read(id[:])
	opened, err := want.send(client.WithRequestID(v.WithTrace(ctx), id))
	if err != nil && want.unchanged {
		return opened, v.asUnchanged(ctx, err)
	} else if err != nil {
		for other, differenceErr := range differences {
			if causes.MentionsCeremony(err, other) {
				err = fmt.Errorf("%w. That ceremony differs from your request: %v", err, differenceErr)
			}
		}
		return opened, hints.WrapIfCode(api.CodeWrongState,
			"nothing was opened: do what the error says; nodectl device list and nodectl dkek status show more", err)
	}
	v.Infof("opened ceremony %s (%s), until %s", opened.ID, opened.Kind, words.Time(opened.ExpiresAt))
	// Without approvals nothing is signed. But the caller goes on to send or fetch keys in these two kinds.
	if opened.Needed == 0 && want.kind != fsm.CeremonyKeyImport && want.kind != fsm.CeremonyKeyExport {
		return opened, nil
	}
	if err := v.verifyAndConfirm(ctx, set, opened, want); err != nil {
		return opened, v.withdraw(ctx, id, opened, err)
	}
	if opened.Needed == 0 {
		return opened, nil
	}
	approved, err := v.ApproveOpened(ctx, opened)
	if errors.Is(err, session.ErrNotConfirmed) && session.Hint(err) != "" { // that hint says how to confirm
		return opened, err
	} else if err != nil {
		return opened, hints.Wrap(stillOpenHint(opened), err)
	}
	return approved, nil
}

// asUnchanged returns [session.ErrUnchanged] if a node's refusal confirms that a request changes nothing.
func (v *Verbs) asUnchanged(ctx context.Context, sendErr error) error {
	if errors.Is(sendErr, &api.Error{Code: api.CodeBadRequest}) {
		// An older node does not know IfChanged.
		if err := v.checkQuorum(ctx); err != nil {
			return err
		}
	} else if !errors.Is(sendErr, &api.Error{Code: api.CodeUnchanged}) {
		return sendErr
	}
	return session.ErrUnchanged
}

// checkQuorum returns an error if no node with a majority answers. The client asks that node first afterwards.
func (v *Verbs) checkQuorum(ctx context.Context) error {
	query := api.CeremonyListQuery{Limit: 1, WaitSeconds: 1} // a node without a majority refuses to wait
	if _, err := v.Client.CeremonyList(v.WithTrace(ctx), query); retry.IsTransient(err) {
		return err
	}
	return ctx.Err()
}

// matchIntent returns the request of a ceremony, and an error if that is not what was asked for. It asks no questions.
func (v *Verbs) matchIntent(
	ctx context.Context, set fsm.OperatorSet, c api.Ceremony, want intent,
) (*fsm.CeremonyRequest, error) {
	o, err := v.verifyRequest(ctx, set, c)
	if err != nil {
		return nil, err
	}
	if o.Reason != want.terms.Reason {
		return nil, fmt.Errorf("the node gave the reason %.80q", o.Reason)
	}
	if o.Kind != want.kind {
		article := "a"
		if strings.ContainsAny(want.kind.String()[:1], "aeiou") {
			article = "an"
		}
		return nil, fmt.Errorf("the node opened a %s ceremony, not %s %s", o.Kind, article, want.kind)
	}
	if err := want.checkPermissions(o); err != nil {
		return nil, err
	}
	return o, want.check(o)
}

// verifyAndConfirm returns an error if a ceremony is not what was asked for, or if the caller declines a question about it.
func (v *Verbs) verifyAndConfirm(ctx context.Context, set fsm.OperatorSet, c api.Ceremony, want intent) error {
	o, err := v.matchIntent(ctx, set, c, want)
	if err != nil {
		return err
	}
	if want.confirm != nil {
		if err := want.confirm(ctx, o); err != nil {
			return err
		}
	}
	return v.Approver.CheckMembersAndExpiry(ctx, o, want.lifetime())
}

// withdraw denies a ceremony that the caller has opened and does not sign, and returns an error
// that says why. After the denial nobody can approve it by mistake, and the next try is not
// blocked by it. withdraw only denies the ID that was drawn here: another ceremony may be
// another operator's, which the node shows instead.
func (v *Verbs) withdraw(ctx context.Context, id fsm.CeremonyID, c api.Ceremony, cause error) error {
	if session.IsQueryFailure(ctx, cause) {
		return hints.Wrap(stillOpenHint(c), cause)
	}
	hint := "see with nodectl ceremony show " + c.ID +
		" what was opened, and try again: if that differs too, tell the other operators"
	var hintErr *hints.Error
	var expiryErr *verify.ExpiryError
	switch {
	case errors.As(cause, &expiryErr):
		hint = expiryErr.Hint()
		cause = fmt.Errorf("%w. Clocks differ: %s", cause, v.describeClocks(ctx))
	case errors.As(cause, &hintErr):
		hint = hintErr.Hint
	}
	o, err := fsm.ParseCeremonyRequest(c.Open)
	if err != nil || o.Ceremony != id || c.ID != id.String() || len(c.Approvals) > 0 {
		return hints.Wrap(stillOpenHint(c), cause)
	}
	if _, err := v.SignDenial(ctx, c, ""); err != nil {
		return hints.Wrap("deny it: nodectl ceremony deny "+c.ID+"; then "+hint,
			fmt.Errorf("%w. The ceremony stays open, because it could not be denied: %v", cause, err))
	}
	return hints.Wrap(hint,
		fmt.Errorf("%w. Nothing was signed but a denial of ceremony %s, which has ended it", cause, c.ID))
}

// stillOpenHint is the hint for a ceremony that stays open.
func stillOpenHint(c api.Ceremony) string {
	return fmt.Sprintf("look at it with nodectl ceremony show %s, and if it is not what you asked for: "+
		"nodectl ceremony deny %[1]s", c.ID)
}

// ApproveOpened lets the approver sign a ceremony that the caller has opened, and says who else must approve.
func (v *Verbs) ApproveOpened(ctx context.Context, opened api.Ceremony) (api.Ceremony, error) {
	v.ShowWarnings(opened.Warnings, opened.WarningCauses)
	approved, err := v.Approver.Approve(ctx, opened)
	// An operator may ask to change a rule without being one of its approvers.
	if opened.Kind == fsm.CeremonyKeyRule.String() && errors.Is(err, &api.Error{Code: api.CodeNotAllowed}) {
		v.Infof("%v: its approvers run nodectl ceremony approve %s", err, opened.ID)
		return opened, nil
	}
	if err != nil {
		return opened, err
	}
	v.Infof("signed your own approval: %d of %d", len(approved.Approvals), approved.Needed)
	v.reportMissingApprovals(approved)
	return approved, nil
}

// reportMissingApprovals says who has yet to approve.
func (v *Verbs) reportMissingApprovals(c api.Ceremony) {
	if left := c.Needed - len(c.Approvals); left > 0 {
		who := "other operators"
		if o, err := fsm.ParseCeremonyRequest(c.Open); err == nil && o.Rule != nil && o.Rule.Approvals > 0 {
			who = "other operators or the key's approvers"
		}
		v.Infof("%d more needed: %s run nodectl ceremony approve %s", left, who, c.ID)
	}
}

// verifyRequest returns the request of a ceremony, if that fits the pins once they are up to date.
func (v *Verbs) verifyRequest(ctx context.Context, set fsm.OperatorSet, c api.Ceremony) (*fsm.CeremonyRequest, error) {
	o, err := fsm.ParseCeremonyRequest(c.Open)
	if err != nil {
		return nil, err
	}
	if err := v.Approver.RefreshPins(ctx); err != nil {
		return nil, err
	}
	if err := verify.AgainstClusterFile(v.Trust, set, c.ID, o); err != nil {
		return nil, err
	}
	return o, nil
}
