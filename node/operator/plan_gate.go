package operator

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

const (
	// stepLifetime is the longest time for which the ceremony of a step is open.
	stepLifetime = 12 * time.Hour
	// lagTime is how long the gate waits for members that do not yet show what another member does.
	lagTime = 10 * time.Second
)

// These errors of the gate are no differences.
var (
	errOvertaken    = errors.New("the ceremony no longer waits for approvals")
	errAwaitsAuthor = stepWaits("the author of the plan has not approved the ceremony")
)

func (p *Plan) reasonPrefix() string { return plandoc.ReasonPrefix + p.id[:32] + " step " }

// ceremonyTerms returns the terms for the ceremony of a step. Its reason names the plan and the step.
func (at *planned) ceremonyTerms() api.CeremonyTerms {
	reason := fmt.Sprintf("%s%d] %s", at.plan.reasonPrefix(), at.index+1, at.plan.doc.Reason)
	lifetime := max(min(time.Until(at.plan.doc.Deadline)-time.Minute, stepLifetime), time.Minute)
	return api.CeremonyTerms{Reason: strings.TrimSpace(reason), ExpiresSeconds: int64(lifetime / time.Second)}
}

// stepNamedBy returns the step that the reason of a ceremony names, or nil.
func (p *Plan) stepNamedBy(reason string) *planned {
	rest, ok := strings.CutPrefix(reason, p.reasonPrefix())
	number, _, _ := strings.Cut(rest, "]")
	if n, err := strconv.Atoi(number); ok && err == nil && n >= 1 && n <= len(p.steps) {
		return p.steps[n-1]
	}
	return nil
}

// fieldCheck says what restricts a field of fsm.Open.
type fieldCheck int

const (
	checkedByStep  fieldCheck = iota // it must be zero, unless the step lists it in its fields
	checkedByGate                    // the gate compares it with the plan
	checkedByState                   // a node chooses it, and a majority must have accepted it into the log
)

// openChecks has a row for each field of fsm.Open. A field without a row would have to be zero.
var openChecks = map[string]fieldCheck{
	"Format": checkedByState, "Ceremony": checkedByState, "Rule": checkedByState,

	"Cluster": checkedByGate, "Incarnation": checkedByGate, "Kind": checkedByGate, "Purpose": checkedByGate,
	"Reason": checkedByGate, "Opener": checkedByGate, "Expires": checkedByGate, "Govern": checkedByGate,
	"Source": checkedByGate, "Recipients": checkedByGate,

	"Plan": checkedByStep, "Successor": checkedByStep, "Cites": checkedByStep, "Proposal": checkedByStep,
	"Sample": checkedByStep, "Files": checkedByStep, "Quorum": checkedByStep, "Export": checkedByStep,
	"Escrow": checkedByStep, "Use": checkedByStep, "Change": checkedByStep, "Permit": checkedByStep,
	"Import": checkedByStep, "Retire": checkedByStep, "Rewrap": checkedByStep, "KeyPolicy": checkedByStep,
}

// admit is the gate: while an Operator follows a plan, it signs an approval only after admit has returned nil.
func (r *planRun) admit(ctx context.Context, c api.Ceremony) error {
	at, o, err := r.checkWithPlan(c)
	if err != nil {
		return err
	}
	if err := r.checkOpen(ctx, at, c, o); isIncomplete(ctx, err) || errors.Is(err, errOvertaken) {
		return err
	} else if err != nil {
		return r.differs(c, err)
	}
	if s, ok := at.step.(guardedStep); ok {
		if err := s.guard(ctx, r, at, o); err != nil {
			return err
		}
	}
	if !r.isAuthor() { // the author's verb reports both
		r.report("signing " + at.String())
		for _, warning := range c.Warnings {
			r.op.warn("%s", warning)
		}
	}
	if err := r.recordSignature(ctx, at, c); err != nil {
		return err
	}
	return r.checkValid(ctx) // last, since a question may have taken long
}

// checkWithPlan has the checks that ask no node. It returns the step and the terms of a ceremony.
func (r *planRun) checkWithPlan(c api.Ceremony) (*planned, *fsm.Open, error) {
	o, err := fsm.ParseOpen(c.Open)
	if err != nil {
		return nil, nil, r.differs(c, err)
	}
	at := r.plan.stepNamedBy(o.Reason)
	if at == nil || r.doing != nil && at != r.doing {
		return nil, nil, r.differs(c, fmt.Errorf("its reason is %.100q", o.Reason))
	}
	if err := cmp.Or(at.checkTerms(o, r.op.config.ClockSkew), at.checkNodes(o)); err != nil {
		return nil, nil, r.differs(c, err)
	}
	if !r.isAuthor() && at.awaitsAuthor(c, o) {
		return nil, nil, errAwaitsAuthor
	}
	return at, o, nil
}

func (r *planRun) differs(c api.Ceremony, difference error) error {
	return hints.With(fmt.Sprintf("tell the other operators, and see nodectl ceremony show %.32s; "+
		"to end the plan: nodectl plan cancel %.16s", api.OneLine(c.ID), r.plan.id),
		fmt.Errorf("%w: %v", ErrPlanDiffers, difference))
}

// awaitsAuthor reports whether a ceremony lacks the author's approval. Without that, a node could open the next step by
// itself, before the author has done what only the author can check. The rule of a key may not let the author sign.
func (at *planned) awaitsAuthor(c api.Ceremony, o *fsm.Open) bool {
	if o.Change != nil && o.Rule != nil && o.Rule.Approvals > 0 {
		return false
	}
	fingerprint, _ := client.ParseFingerprint(at.plan.doc.Author) // the review has found that operator
	author, _ := at.operators.Find(dkek.Fingerprint(fingerprint))
	return !slices.ContainsFunc(c.Approvals, func(a api.Approval) bool {
		return fsm.VerifyMessage(author.Public, fsm.DomainApproval, c.Open, a.Signature) == nil
	})
}

// checkOpen has the checks that need answers of the members.
func (r *planRun) checkOpen(ctx context.Context, at *planned, c api.Ceremony, o *fsm.Open) error {
	if time.Since(r.checked[exactCeremony{c.ID, string(c.Open)}]) < checkLifetime && at.index >= r.next {
		return nil
	}
	if r.next < at.first {
		reached, err := r.poll(ctx, lagTime, func() (bool, error) {
			err := r.advance(ctx, at.first)
			return r.next >= at.first, err
		})
		if err != nil || !reached {
			return cmp.Or(err, fmt.Errorf("%s must be done first", r.plan.steps[r.next]))
		}
	}
	set, err := r.op.pinnedOperators(ctx)
	if err == nil {
		_, err = r.op.verifyOpen(ctx, set, c)
	}
	if err == nil {
		err = at.step.(ceremonyStep).permits(r, at, o)
	}
	if err == nil {
		err = r.checkState(ctx, at, o)
	}
	// Other approvers may have completed the step meanwhile, and then the checks above fail for a harmless reason.
	if logged := r.checkLogged(ctx, c); err == nil || errors.Is(logged, errOvertaken) {
		return logged
	}
	return err
}

// checkTerms checks the fields of an Open that follow from the plan alone.
func (at *planned) checkTerms(o *fsm.Open, skew time.Duration) error {
	if _, ok := at.step.(ceremonyStep); !ok || o.Kind != at.ceremony {
		return fmt.Errorf("the step has no ceremony of the kind %s", o.Kind)
	}
	for field, value := range reflect.ValueOf(*o).Fields() {
		if openChecks[field.Name] == checkedByStep && !value.IsZero() && !slices.Contains(at.fields, field.Name) {
			return fmt.Errorf("it has the field %s, which the step does not permit", field.Name)
		}
	}
	doc, set := at.plan.doc, at.operators
	set.Cluster = o.Cluster // verifyOpen compares that with the pins
	return cmp.Or(
		checkEqual("incarnation", o.Incarnation, doc.Incarnation),
		checkEqual("operator set", o.Govern, set.Ref()),
		checkEqual("reason", strconv.Quote(o.Reason), strconv.Quote(at.ceremonyTerms().Reason)),
		checkEqual("requester", requesterOf(*o, set), doc.Author),
		checkExpiry(o, min(time.Until(doc.Deadline), stepLifetime), skew),
	)
}

// checkNodes checks that every node in an Open has its key from the plan, and may take its part.
func (at *planned) checkNodes(o *fsm.Open) error {
	recipients, err := trust.RecipientsOf(o)
	if err != nil {
		return err
	}
	receivers, senders := holdersOf(o), []dkek.Holder{o.Opener}
	if o.Plan != nil {
		senders = append(senders, o.Plan.Dealers...)
	}
	if o.Escrow != nil {
		senders = append(senders, o.Escrow.Plan.Dealers...)
	}
	for _, to := range recipients {
		receivers = append(receivers, to.Node)
		m, _ := at.plan.member(to.Node.Node.String())
		same := cmp.Or(m.DeviceKind, to.DeviceKind) == to.DeviceKind &&
			cmp.Or(m.DeviceSerial, to.DeviceSerial) == to.DeviceSerial
		if !same && (o.Kind == fsm.CeremonyCreate || o.Kind == fsm.CeremonyProvision) {
			return fmt.Errorf("it fills another device at %s: %q", m.Name, to.DeviceKind+" "+to.DeviceSerial)
		}
	}
	for i, node := range slices.Concat(receivers, senders) {
		switch m, err := at.plan.member(node.Node.String()); {
		case err != nil:
			return err
		case m.Fingerprint != node.Fingerprint.String():
			return fmt.Errorf("it names %s with the key %s, which is not the plan's", m.Name, node.Fingerprint)
		case m.Stolen, m.Leaves && i < len(receivers):
			return fmt.Errorf("%s takes part in it, although the plan removes that member", m.Name)
		}
	}
	return nil
}

// checkState checks that a step is still due, and that its shares are those of the planned sharing.
func (r *planRun) checkState(ctx context.Context, at *planned, o *fsm.Open) error {
	if at.group == "" || time.Now().After(r.viewsExpire) {
		r.forget()
	}
	if due, err := r.hasState(ctx, at, false); err != nil || !due || at.index < r.next {
		return cmp.Or(err, errors.New("the step is already done"))
	}
	if err := at.checkSource(o); err != nil || o.Source == (fsm.SharingRef{}) {
		return err
	}
	kcv := o.Source.KCV.String()
	inForce, err := r.majority(ctx, func(ctx context.Context, _ *planView) (bool, error) {
		now, err := r.op.client.DKEKStatus(ctx)
		return now.Epoch == o.Source.Epoch && now.KCV == kcv, err
	})
	if err != nil || !inForce {
		return cmp.Or(err, fmt.Errorf("it uses the shares of epoch %d, which are not in force", o.Source.Epoch))
	} else if at.rekeyed {
		return swapRecord(r.journal, recordKCV, "", kcv)
	}
	return nil
}

// checkSource checks that the DKEK and its sharing change only where the plan says so.
func (at *planned) checkSource(o *fsm.Open) error {
	doc := at.plan.doc
	switch generates := o.Plan != nil && o.Plan.Previous == (dkek.Hash{}); {
	case generates != at.newDKEK:
		return errors.New("only one of the ceremony and the step generates a new DKEK")
	case o.Plan != nil && !generates && (o.Plan.Previous != o.Source.Hash || o.Plan.KCV != o.Source.KCV):
		return errors.New("it deals other shares than it names as its source")
	case o.Source == (fsm.SharingRef{}):
		return nil
	case (o.Source.KCV.String() != doc.KCV) != at.rekeyed:
		return fmt.Errorf("it uses the DKEK %s, which is not the one for this step", o.Source.KCV)
	case o.Source.Epoch < doc.Epoch, o.Source.Epoch > doc.Epoch && !at.reshared:
		return fmt.Errorf("it uses the shares of epoch %d, and the plan starts at epoch %d", o.Source.Epoch, doc.Epoch)
	}
	return nil
}

// checkLogged checks that a majority has these exact bytes in its log, waiting for approvals. So the replicated state
// has checked what a node is free to choose, and no node can collect signatures for a ceremony that it keeps hidden.
func (r *planRun) checkLogged(ctx context.Context, c api.Ceremony) error {
	shows := func(open bool) (bool, error) {
		return r.majority(ctx, func(ctx context.Context, _ *planView) (bool, error) {
			shown, err := r.op.client.CeremonyShow(ctx, api.CeremonyQuery{ID: c.ID})
			if errors.Is(err, &api.Error{Code: api.CodeNotFound}) {
				return false, nil
			}
			return bytes.Equal(shown.Open, c.Open) && (shown.State == api.CeremonyOpen) == open, err
		})
	}
	logged, err := r.poll(ctx, lagTime, func() (bool, error) {
		open, err := shows(true)
		if !open {
			if ended, _ := shows(false); ended {
				return false, errOvertaken
			}
		}
		return open, err
	})
	if err == nil && !logged {
		return errors.New("no majority of the members has this ceremony")
	}
	return err
}

// recordSignature writes to the journal that a ceremony will be signed. A signature cannot be withdrawn, so a second
// ceremony for the same step is the person's decision.
func (r *planRun) recordSignature(ctx context.Context, at *planned, c api.Ceremony) error {
	next := signedStep{Ceremony: c.ID, Hash: fsm.OpenHash(c.Open).String()}
	before, err := readRecord[signedStep](r.journal, at.record())
	if err != nil {
		return err
	}
	if before != (signedStep{}) && before != next {
		text := fmt.Sprintf("%s is tried again as ceremony %s; you have already signed ceremony %s for it, "+
			"and that signature cannot be withdrawn", at, c.ID, before.Ceremony)
		if err := r.op.confirm(ctx, TopicRepeatStep, text); err != nil {
			return err
		}
	}
	return swapRecord(r.journal, at.record(), before, next)
}
