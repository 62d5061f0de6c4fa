package operator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// ErrPlanDiffers means that a ceremony is not what the plan permits at this point.
var ErrPlanDiffers = errors.New("the ceremony differs from the plan, and was not signed")

// These errors do not end the plan, since the ceremony does not differ from it.
var (
	errOvertaken    = errors.New("the ceremony no longer waits for approvals")
	errAwaitsAuthor = stepWaits("the author of the plan has not approved the ceremony")
)

// gate decides which ceremonies one person's key approves while they follow a plan.
type gate struct {
	session    *session
	plan       *parsedPlan
	state      gateState
	isAuthor   bool
	isOperator bool                         // otherwise the person only approves under the rules of keys
	announce   func(*planned, api.Ceremony) // shows a ceremony that has passed the checks

	checked map[exactCeremony]time.Time // when checkAhead asked about the ceremonies that passed
}

// gateState is how the gate reaches the majority of the members, and the person's journal.
type gateState interface {
	// majority reports whether more than half of the pinned members that stay confirm something. Requests under the
	// context that confirms gets go to one member.
	majority(ctx context.Context, confirms func(context.Context) (bool, error)) (bool, error)
	// poll repeats try until it returns true, and returns false after limit.
	poll(ctx context.Context, limit time.Duration, try func() (bool, error)) (bool, error)
	// stepsDone returns how many steps at the start of the plan are done. It asks a majority if fewer than want are
	// known to be.
	stepsDone(ctx context.Context, want int) (int, error)
	// isDue reports whether a majority shows a step as not done, and the journal agrees.
	isDue(ctx context.Context, at *planned) (bool, error)

	// recordSigned durably records the ceremony that is signed for a step, unless accept refuses the present record.
	recordSigned(at *planned, next signedStep, accept func(before signedStep) error) error
	// recordNewKCV records the check value of the plan's new DKEK. It fails if the journal has another one.
	recordNewKCV(kcv string) error
	// checkValid returns an error if the plan is cancelled, or no longer passes checkPlan.
	checkValid(ctx context.Context) error
}

// approve signs a ceremony if the gate admits it. A plan has no other way to an approval.
func (g *gate) approve(ctx context.Context, c api.Ceremony, expected *planned) (api.Ceremony, error) {
	if err := g.admit(ctx, c, expected); err != nil {
		return api.Ceremony{}, err
	}
	return g.session.signApproval(ctx, c)
}

// admit returns nil if a ceremony may be signed now, and records that. Unless expected is nil, it must be of that step.
func (g *gate) admit(ctx context.Context, c api.Ceremony, expected *planned) error {
	at, o, err := g.checkWithPlan(c, expected)
	if err != nil {
		return err
	}
	if err := g.checkOpen(ctx, at, c, o); isIncomplete(ctx, err) || errors.Is(err, errOvertaken) {
		return err
	} else if err != nil {
		return g.differs(c, err)
	}
	if err := g.guard(ctx, at, o); err != nil {
		return err
	}
	g.announce(at, c)
	if err := g.recordSignature(ctx, at, c); err != nil {
		return err
	}
	return g.state.checkValid(ctx) // last, since a question may have taken long
}

// checkWithPlan has the checks that ask no node. It returns the step and the terms of a ceremony.
func (g *gate) checkWithPlan(c api.Ceremony, expected *planned) (*planned, *fsm.Open, error) {
	o, err := fsm.ParseOpen(c.Open)
	if err != nil {
		return nil, nil, g.differs(c, err)
	}
	at := g.plan.stepNamedBy(o.Reason)
	if at == nil || expected != nil && at != expected {
		return nil, nil, g.differs(c, fmt.Errorf("its reason is %.100q", o.Reason))
	}
	if err := cmp.Or(checkTerms(at, o, g.session.clockSkew), checkNodes(at, o)); err != nil {
		return nil, nil, g.differs(c, err)
	}
	if !g.isAuthor && awaitsAuthor(at, c, o) {
		return nil, nil, errAwaitsAuthor
	}
	return at, o, nil
}

func (g *gate) differs(c api.Ceremony, difference error) error {
	return hints.With(fmt.Sprintf("tell the other operators, and see nodectl ceremony show %.32s; "+
		"to end the plan: nodectl plan cancel %.16s", api.OneLine(c.ID), g.plan.id),
		fmt.Errorf("%w: %v", ErrPlanDiffers, difference))
}

// recordSignature writes to the journal that a ceremony will be signed. A signature cannot be withdrawn, so a second
// ceremony for the same step is the person's decision.
func (g *gate) recordSignature(ctx context.Context, at *planned, c api.Ceremony) error {
	next := signedStep{Ceremony: c.ID, Hash: fsm.OpenHash(c.Open).String()}
	return g.state.recordSigned(at, next, func(before signedStep) error {
		if before != (signedStep{}) && before != next {
			text := fmt.Sprintf("%s is tried again as ceremony %s; you have already signed ceremony %s for it, "+
				"and that signature cannot be withdrawn", at, c.ID, before.Ceremony)
			return g.session.ask(ctx, TopicRepeatStep, text)
		}
		return nil
	})
}

// checkPlan returns an error if a plan does not fit the pins or this machine's clock. overtaken, if set, is a
// change in the cluster that has made a step impossible.
func checkPlan(s *session, p *parsedPlan, overtaken error) (err error) {
	file, doc := s.trust.File, p.doc
	pinned := plainSet(*file.Operators).Ref()
	staying := slices.DeleteFunc(slices.Clone(doc.Members), func(m plandoc.Member) bool { return m.Joins || m.Leaves })
	omitted := clusterfile.Without(s.trust.Members(), endpointsOf(doc.Members))
	unknown := clusterfile.Without(endpointsOf(staying), s.trust.Members())
	switch {
	case doc.Cluster != "" && doc.Cluster != file.Cluster.ID:
		err = fmt.Errorf("the plan is for cluster %.32q, which is not yours", doc.Cluster)
	case doc.Incarnation != max(file.Cluster.Incarnation, 1):
		err = errors.New("the cluster was restored or recovered since the plan was made")
	case !slices.ContainsFunc(p.sets, func(s fsm.OperatorSet) bool { return s.Ref() == pinned }):
		err = errors.New("the operators or the policy are not those for which the plan was made")
	case time.Now().After(doc.Deadline):
		err = fmt.Errorf("the plan expired at %s", words.Time(doc.Deadline))
	case time.Until(doc.Created) > s.clockSkew:
		err = fmt.Errorf("the plan is dated %s, in the future by this machine's clock", words.Time(doc.Created))
	case overtaken != nil:
		err = overtaken
	case len(omitted) > 0:
		return hints.With("if that member was removed: nodectl cluster refresh; otherwise the author makes a new plan",
			fmt.Errorf("your cluster file has a member that the plan lacks: %s", describe.Member(omitted[0])))
	case len(unknown) > 0:
		err = fmt.Errorf("the plan has a member that your cluster file lacks: %s", describe.Member(unknown[0]))
	}
	for _, m := range s.trust.Members() {
		if named, _ := p.member(m.ID); err == nil && named.Name != m.Name {
			err = fmt.Errorf("the plan gives member %s the name %s", m.Name, named.Name)
		}
	}
	if err != nil {
		return hints.With("its author gives the command again, which makes a new plan for what is left", err)
	}
	return nil
}
