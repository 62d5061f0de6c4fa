package operator

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/retry"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// intent is a ceremony that the caller wants.
type intent struct {
	kind  fsm.CeremonyKind
	terms api.CeremonyTerms
	// send asks a node to open it.
	send func(context.Context) (api.Ceremony, error)
	// check returns an error unless an Open of this kind is what was asked for. It has no side effects.
	check func(*fsm.Open) error
	// confirm, if set, may still refuse what the node was free to choose.
	confirm func(context.Context, *fsm.Open) error
	// repeats, if set, compares an earlier Open that passed check with what only a node can resolve, such as defaults.
	repeats func(*fsm.Open) error
	// unchanged says that the request has IfChanged, and equals the pins and what a node reports.
	unchanged bool
}

func (i intent) lifetime() time.Duration {
	return cmp.Or(time.Duration(i.terms.ExpiresSeconds)*time.Second, time.Hour)
}

// sending binds a request to the client's method for its route.
func sending[R any](
	method func(context.Context, R) (api.Ceremony, error), request R,
) func(context.Context) (api.Ceremony, error) {
	return func(ctx context.Context) (api.Ceremony, error) { return method(ctx, request) }
}

// open opens a ceremony or attaches to it, verifies it, and signs the caller's own approval. It calls prepare once the
// pins are up to date.
func (op *Operator) open(ctx context.Context, prepare func(fsm.OperatorSet) (intent, error)) (api.Ceremony, error) {
	set, err := op.pinnedOperators(ctx)
	if err != nil {
		return api.Ceremony{}, err
	}
	if err := op.refreshForCeremony(ctx); err != nil {
		return api.Ceremony{}, err
	}
	want, err := prepare(set)
	if err != nil {
		return api.Ceremony{}, err
	}
	var differences map[string]error
	if !want.unchanged {
		var attached api.Ceremony
		if attached, differences, err = op.attach(ctx, set, want); err != nil || attached.ID != "" {
			return attached, err
		}
	}
	var id fsm.CeremonyID // of the request and of the ceremony
	rand.Read(id[:])
	opened, err := want.send(client.WithRequestID(op.traced(ctx), id))
	if err != nil && want.unchanged {
		return opened, op.asUnchanged(ctx, err)
	} else if err != nil {
		for other, difference := range differences {
			if strings.Contains(err.Error(), other) { // a node names the ceremony that is in the way
				err = fmt.Errorf("%w. That ceremony differs from your request: %v", err, difference)
			}
		}
		return opened, hints.ForCode(api.CodeWrongState,
			"nothing was opened: do what the error says; nodectl device list and nodectl dkek status show more", err)
	}
	op.say("opened ceremony %s (%s), until %s", opened.ID, opened.Kind, words.Time(opened.ExpiresAt))
	// Without approvals nothing is signed. But the caller goes on to send or fetch keys in these two kinds.
	if opened.Needed == 0 && want.kind != fsm.CeremonyKeyImport && want.kind != fsm.CeremonyKeyExport {
		return opened, nil
	}
	if err := op.examine(ctx, set, opened, want); err != nil {
		return opened, op.withdraw(ctx, id, opened, err)
	}
	if opened.Needed == 0 {
		return opened, nil
	}
	approved, err := op.approveOwn(ctx, opened)
	if errors.Is(err, ErrNotConfirmed) && Hint(err) != "" { // that hint says how to confirm
		return opened, err
	} else if err != nil {
		return opened, hints.With(stillOpenHint(opened), err)
	}
	return approved, nil
}

// asUnchanged returns [ErrUnchanged] if a node's refusal confirms that a request changes nothing.
func (op *Operator) asUnchanged(ctx context.Context, refusal error) error {
	if errors.Is(refusal, &api.Error{Code: api.CodeBadRequest}) {
		// An older node does not know IfChanged.
		if err := op.checkUpToDate(ctx); err != nil {
			return err
		}
	} else if !errors.Is(refusal, &api.Error{Code: api.CodeUnchanged}) {
		return refusal
	}
	return ErrUnchanged
}

// checkUpToDate returns an error if no node with a majority answers. The client asks that node first afterwards.
func (op *Operator) checkUpToDate(ctx context.Context) error {
	query := api.CeremonyListQuery{Limit: 1, WaitSeconds: 1} // a node without a majority refuses to wait
	if _, err := op.client.CeremonyList(op.traced(ctx), query); retry.IsTransient(err) {
		return err
	}
	return ctx.Err()
}

// match returns the Open of a ceremony, and an error if that is not what was asked for. It asks no questions.
func (op *Operator) match(ctx context.Context, set fsm.OperatorSet, c api.Ceremony, want intent) (*fsm.Open, error) {
	o, err := op.verifyOpen(ctx, set, c)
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
	return o, want.check(o)
}

// examine returns an error if a ceremony is not what was asked for, or if the caller declines a question about it.
func (op *Operator) examine(ctx context.Context, set fsm.OperatorSet, c api.Ceremony, want intent) error {
	o, err := op.match(ctx, set, c, want)
	if err != nil {
		return err
	}
	if want.confirm != nil {
		if err := want.confirm(ctx, o); err != nil {
			return err
		}
	}
	if op.run != nil {
		return nil // the gate compares the members and the expiry with the plan
	}
	op.trust.NoteNew(op.newMembersIn(o))
	if err := op.confirmNewMembers(ctx, o); err != nil {
		return err
	}
	return checkExpiry(o, want.lifetime(), op.config.ClockSkew) // last: everything else is as asked for
}

// verifyOpen parses the exact bytes that would be signed. It returns an error unless they are of
// this ceremony, this cluster and the pinned operator set, and name nodes only with the keys
// that the cluster file has for them.
func (op *Operator) verifyOpen(ctx context.Context, set fsm.OperatorSet, c api.Ceremony) (*fsm.Open, error) {
	o, err := fsm.ParseOpen(c.Open)
	if err != nil {
		return nil, err
	}
	if err := op.refreshForCeremony(ctx); err != nil {
		return nil, err
	}
	switch {
	case o.Ceremony.String() != c.ID:
		return nil, fmt.Errorf("the bytes to sign are of ceremony %s, not %.40s", o.Ceremony, c.ID)
	case o.Cluster != set.Cluster:
		return nil, fmt.Errorf("the bytes to sign are of cluster %s, not yours", o.Cluster)
	case o.Govern != set.Ref():
		return nil, fmt.Errorf("it was opened under operator set %d, which is not the set %d that you have pinned",
			o.Govern.Number, set.Number)
	}
	nodes := holdersOf(o)
	if len(o.Files) > 0 {
		nodes = append(nodes, o.Plan.Dealers...)
	}
	if o.Escrow != nil {
		nodes = append(nodes, o.Escrow.Plan.Dealers...)
	}
	for _, node := range nodes {
		if err := op.trust.CheckHolder(node); err != nil {
			return nil, err
		}
	}
	recipients, err := trust.RecipientsOf(o)
	if err != nil {
		return nil, err
	}
	for _, r := range recipients {
		if err := op.trust.CheckHolder(r.Node); err != nil {
			return nil, err
		}
	}
	if o.Escrow != nil {
		for _, p := range o.Escrow.Whose() {
			if err := escrow.CheckRecipient(p); err != nil {
				return nil, err
			}
		}
	}
	return o, nil
}

// holdersOf returns all nodes that would hold a share afterwards.
func holdersOf(o *fsm.Open) []dkek.Holder {
	var holders []dkek.Holder
	if o.Plan != nil {
		holders = append(holders, o.Plan.Holders...)
	}
	if o.Successor != nil {
		holders = append(holders, o.Successor.Holders...)
	}
	return holders
}

// withdraw denies a ceremony that the caller has opened and does not sign, and returns an error
// that says why. After the denial nobody can approve it by mistake, and the next try is not
// blocked by it. withdraw only denies the ID that was drawn here: another ceremony may be
// another operator's, which the node shows instead.
func (op *Operator) withdraw(ctx context.Context, id fsm.CeremonyID, c api.Ceremony, cause error) error {
	if isIncomplete(ctx, cause) {
		return hints.With(stillOpenHint(c), cause)
	}
	hint := "see with nodectl ceremony show " + c.ID +
		" what was opened, and try again: if that differs too, tell the other operators"
	var known *hints.Error
	var apart *expiryError
	switch {
	case errors.As(cause, &apart):
		hint = apart.hint()
		cause = fmt.Errorf("%w. Clocks differ: %s", cause, op.clocks(ctx))
	case errors.As(cause, &known):
		hint = known.Hint
	}
	o, err := fsm.ParseOpen(c.Open)
	if err != nil || o.Ceremony != id || c.ID != id.String() || len(c.Approvals) > 0 {
		return hints.With(stillOpenHint(c), cause)
	}
	if _, err := op.sign(ctx, fsm.DomainDeny, c, ""); err != nil {
		return hints.With("deny it: nodectl ceremony deny "+c.ID+"; then "+hint,
			fmt.Errorf("%w. The ceremony stays open, because it could not be denied: %v", cause, err))
	}
	return hints.With(hint,
		fmt.Errorf("%w. Nothing was signed but a denial of ceremony %s, which has ended it", cause, c.ID))
}

// isIncomplete reports whether a check failed because it got no answer, and not because it found a difference.
func isIncomplete(ctx context.Context, err error) bool {
	return err != nil &&
		(ctx.Err() != nil || errors.As(err, new(*api.Error)) || errors.As(err, new(*client.UnreachableError)))
}

// stillOpenHint is the hint for a ceremony that stays open.
func stillOpenHint(c api.Ceremony) string {
	return fmt.Sprintf("look at it with nodectl ceremony show %s, and if it is not what you asked for: "+
		"nodectl ceremony deny %[1]s", c.ID)
}

// approveOwn signs the caller's approval.
func (op *Operator) approveOwn(ctx context.Context, opened api.Ceremony) (api.Ceremony, error) {
	if op.inStep() && op.run.postpone(opened) {
		return opened, nil
	}
	for _, warning := range opened.Warnings {
		op.warn("%s", warning)
	}
	approved, err := op.sign(ctx, fsm.DomainApproval, opened, "")
	if opened.Kind == fsm.CeremonyKeyRule.String() && errors.Is(err, &api.Error{Code: api.CodeNotAllowed}) {
		op.say("%v: its approvers run nodectl ceremony approve %s", err, opened.ID)
		return opened, nil
	}
	if err != nil {
		return opened, err
	}
	op.say("signed your own approval: %d of %d", len(approved.Approvals), approved.Needed)
	op.sayMissing(approved)
	return approved, nil
}

// sayMissing says who has yet to approve.
func (op *Operator) sayMissing(c api.Ceremony) {
	if left := c.Needed - len(c.Approvals); left > 0 {
		who := "other operators"
		if o, err := fsm.ParseOpen(c.Open); err == nil && o.Rule != nil && o.Rule.Approvals > 0 {
			who = "other operators or the key's approvers"
		}
		op.say("%d more needed: %s run nodectl ceremony approve %s", left, who, c.ID)
	}
}

// sign sends the caller's approval or denial of the exact bytes of an Open. reason is that of a denial.
func (op *Operator) sign(ctx context.Context, domain fsm.Domain, c api.Ceremony, reason string) (api.Ceremony, error) {
	if op.run != nil && domain == fsm.DomainApproval {
		return op.run.approve(ctx, c)
	}
	return op.sendSignature(ctx, domain, c, reason)
}

// sendSignature is sign without the gate of a plan.
func (op *Operator) sendSignature(
	ctx context.Context, domain fsm.Domain, c api.Ceremony, reason string,
) (api.Ceremony, error) {
	key, fingerprint, err := op.signer(ctx)
	if err != nil {
		return api.Ceremony{}, err
	}
	signature, err := trust.SignCeremony(ctx, key, domain, c)
	if err != nil {
		return api.Ceremony{}, err
	}
	send := op.client.CeremonyDeny
	if domain == fsm.DomainApproval {
		send = op.client.CeremonyApprove
	}
	request := api.CeremonySignRequest{ID: c.ID, Operator: fingerprint, Signature: signature, Reason: reason}
	after, err := send(op.traced(ctx), request)
	if err != nil {
		return after, err
	}
	if after.ID != c.ID || !bytes.Equal(after.Open, c.Open) {
		return after, trust.ErrAnotherCeremony
	}
	return after, nil
}
