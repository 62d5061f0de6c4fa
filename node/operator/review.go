package operator

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
)

// Review is a ceremony as an approver sees it. Unless a field says otherwise, it is read from the exact bytes that
// would be signed. Changing a field does not change what is signed.
type Review struct {
	// Ceremony is the node's answer, which is not verified.
	Ceremony api.Ceremony
	// Terms are the parsed bytes: the kind, the reason, the expiry, and all that an approval permits.
	Terms *fsm.Open
	// Digest is the SHA-256 of the bytes, in hexadecimal.
	Digest string
	// Recipients are sent shares or keys, and Holders hold a share afterwards. One that is not pinned has no name.
	Recipients, Holders []api.Endpoint
	// NewMembers take part, and were not accepted: see [Operator.AcceptMembers].
	NewMembers []api.Endpoint
	// UnknownKeys are the fingerprints that should be those of pinned operators or accepted members, and are not.
	UnknownKeys []string
	// Requester may use, export or import the key, or make the change. It is zero for kinds that name nobody.
	Requester Requester
	// Input is set if the ceremony permits the use of a key for one input.
	Input *Input
	// Warnings are the texts of the lines that warn, in Lines and in Input. An input without a Message has none, and
	// a later [Input.Match] adds none here.
	Warnings []string
	// Refusal says why the ceremony cannot be approved. If it is nil, whether it should be is the caller's decision.
	Refusal error
	// Summary is one sentence: "ci asks to sign with release@2: version 2.0".
	Summary string
	// Lines explain the ceremony to a person.
	Lines []Line

	reviewed api.Ceremony // with its own copy of the bytes
	mismatch error        // the node gave another ceremony or input than it was asked for
}

// Requester is the owner of a key that asks for something.
type Requester struct {
	Fingerprint string
	Role        string // "operator", "the program of node" or "client"; empty if nobody is known to have the key
	Name        string
	Source      string // the node that reported Role and Name; empty if they are pinned
}

// Line is one line of an explanation. It has no control characters.
type Line struct {
	Label, Text string
	Detail      bool // it belongs to the line before
	Warning     bool // it names a risk or an unusual power
	Unverified  bool // a node reports it, and it is not signed
}

// Review fetches a ceremony by its ID or a prefix of it, explains it, and checks it against the pins. It signs nothing.
func (op *Operator) Review(ctx context.Context, id string) (*Review, error) {
	c, err := op.client.CeremonyShow(op.traced(ctx), api.CeremonyQuery{ID: id})
	if err != nil {
		return nil, err
	}
	return op.reviewAnswer(ctx, id, c)
}

// reviewAnswer reviews the ceremony that a node gave when it was asked for id.
func (op *Operator) reviewAnswer(ctx context.Context, id string, c api.Ceremony) (*Review, error) {
	_, refusal := op.checkApproval(ctx, c) // first, since it updates the pins
	r, err := op.Explain(ctx, c)
	if err != nil {
		return nil, err
	}
	if !strings.HasPrefix(c.ID, strings.ToLower(id)) {
		r.mismatch = trust.ErrAnotherCeremony
	}
	r.Refusal = cmp.Or(refusal, r.mismatch)
	return r, nil
}

// Explain is [Operator.Review] for showing or denying a ceremony. It leaves out the checks against the pins, which
// ask all members. So Refusal is set only if the node gives a wrong input.
func (op *Operator) Explain(ctx context.Context, c api.Ceremony) (*Review, error) {
	o, err := fsm.ParseOpen(c.Open)
	if err != nil {
		return nil, err
	}
	recipients, err := trust.RecipientsOf(o)
	if err != nil {
		return nil, err
	}
	op.learnMembers(ctx, o, recipients)
	kind, x := kinds[o.Kind], &explainer{op: op, open: o, recipients: recipients}
	if kind.needsOperators {
		if x.set, err = op.pinnedOperators(ctx); err != nil {
			return nil, err
		}
	}
	if kind.requester != nil {
		x.requester = op.trust.CallerOf(ctx, kind.requester(o).String())
	}
	x.explain(ctx, kind, c)
	r := &Review{
		Ceremony: c, Terms: o, Digest: fmt.Sprintf("%x", sha256.Sum256(c.Open)), NewMembers: op.newMembersIn(o),
		UnknownKeys: x.unknownKeys(kind), Requester: Requester(x.requester),
		Summary: kind.summaryOf(o, x.requester.Name), Lines: x.lines, reviewed: c,
	}
	r.reviewed.Open = bytes.Clone(c.Open)
	for _, recipient := range recipients {
		r.Recipients = append(r.Recipients, op.memberOf(recipient.Node))
	}
	for _, holder := range holdersOf(o) {
		r.Holders = append(r.Holders, op.memberOf(holder))
	}
	r.Input, r.mismatch = op.inputFor(ctx, c)
	r.Refusal = r.mismatch
	lines := r.Lines
	if r.Input != nil {
		lines = slices.Concat(lines, r.Input.Lines)
	}
	for _, line := range lines {
		if line.Warning {
			r.Warnings = append(r.Warnings, line.Text)
		}
	}
	return r, nil
}

// Approve repeats the checks of [Operator.Review], and signs the bytes that were reviewed.
func (op *Operator) Approve(ctx context.Context, r *Review) (api.Ceremony, error) {
	o, err := op.checkApproval(ctx, r.reviewed)
	if err := cmp.Or(err, r.mismatch); err != nil {
		return api.Ceremony{}, err
	}
	if err := op.confirmNewMembers(ctx, o); err != nil {
		return api.Ceremony{}, err
	}
	return op.sign(ctx, fsm.DomainApproval, r.reviewed, "")
}

// Deny signs against the bytes that were reviewed. That ends the ceremony, unless it removes an operator or
// approver and enough others can still approve it.
func (op *Operator) Deny(ctx context.Context, r *Review, reason string) (api.Ceremony, error) {
	if errors.Is(r.mismatch, trust.ErrAnotherCeremony) {
		return api.Ceremony{}, r.mismatch
	}
	if err := checkNotEnded(r.reviewed); err != nil {
		return api.Ceremony{}, err
	}
	return op.sign(ctx, fsm.DomainDeny, r.reviewed, reason)
}

func checkNotEnded(c api.Ceremony) error {
	if c.State == api.CeremonyDone || c.State == api.CeremonyFailed {
		return hints.With("nodectl ceremony list has those that are open",
			fmt.Errorf("ceremony %s has ended: %s", c.ID, describe.State(c)))
	}
	return nil
}

// checkApproval returns the Open of a ceremony, or an error if it must not be approved.
func (op *Operator) checkApproval(ctx context.Context, c api.Ceremony) (*fsm.Open, error) {
	if err := checkNotEnded(c); err != nil {
		return nil, err
	}
	set, err := op.pinnedOperators(ctx)
	if err != nil {
		return nil, err
	}
	o, err := op.verifyOpen(ctx, set, c)
	if errors.Is(err, trust.ErrMemberGone) {
		return nil, hints.With("ask the other operators whether that is right; if so: nodectl cluster refresh, "+
			"and repeat", err)
	}
	if err != nil {
		return nil, hints.With("do not approve it; ask the other operators", err)
	}
	if err := checkExpired(o, op.config.ClockSkew); err != nil {
		return nil, hints.With("open another one; if this one should have time left, set the clock that is wrong",
			fmt.Errorf("%w. Clocks: %s", err, op.clocks(ctx)))
	}
	return o, nil
}
