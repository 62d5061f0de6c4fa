// Package gate has the checks before each signature that a person's key makes unattended, while they follow a plan.
// Begin with [Gate.Authorise]. node/operator/DESIGN.md lists the checks, and what each relies on.
package gate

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
	"github.com/keycustodian/keycustodian/node/operator/internal/journal"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// ErrPlanDiffers means that a ceremony is not what the plan permits at this point.
var ErrPlanDiffers = errors.New("the ceremony differs from the plan, and was not signed")

// These errors do not end the plan, since the ceremony does not differ from it.
var (
	ErrApprovalsClosed   = errors.New("the ceremony no longer waits for approvals")
	errAuthorNotApproved = plan.Waiting("the author of the plan has not approved the ceremony")
)

// Gate decides which ceremonies one person's key approves while they follow a plan.
type Gate struct {
	Session    *session.Session
	Plan       *plan.Plan
	Env        Environment
	IsAuthor   bool
	IsOperator bool                           // otherwise the person only approves under the rules of keys
	Announce   func(*plan.Step, api.Ceremony) // shows a ceremony before its signature is recorded

	precheckedAt map[precheckKey]time.Time // when Precheck asked about the ceremonies that passed
}

// Environment is how the gate reaches the majority of the members, and the person's journal.
type Environment interface {
	// MajorityConfirms reports whether more than half of the pinned members that stay confirm something. Requests under the
	// context that confirms gets go to one member.
	MajorityConfirms(ctx context.Context, confirms func(context.Context) (bool, error)) (bool, error)
	// Poll repeats try until it returns true, and returns false after limit.
	Poll(ctx context.Context, limit time.Duration, try func() (bool, error)) (bool, error)
	// SyncCompletedSteps returns how many steps at the start of the plan are done. It asks a majority if fewer than want are
	// known to be.
	SyncCompletedSteps(ctx context.Context, want int) (int, error)
	// IsStepPending reports whether a majority shows a step as not done, and the journal agrees.
	IsStepPending(ctx context.Context, step *plan.Step) (bool, error)

	// RecordSignedStep durably records the ceremony that is signed for a step, unless accept refuses the present record.
	RecordSignedStep(step *plan.Step, next journal.SignedStep, accept func(before journal.SignedStep) error) error
	// RecordNewKCV records the check value of the plan's new DKEK. It fails if the journal has another one.
	RecordNewKCV(kcv string) error
	// CheckPlanStillValid returns an error if the plan is cancelled, or no longer passes CheckPlan.
	CheckPlanStillValid(ctx context.Context) error
}

// Approve signs a ceremony if the gate admits it. A plan has no other way to an approval.
func (g *Gate) Approve(ctx context.Context, c api.Ceremony, expected *plan.Step) (api.Ceremony, error) {
	if err := g.Authorise(ctx, c, expected); err != nil {
		return api.Ceremony{}, err
	}
	return g.Session.SignApproval(ctx, c)
}

// Authorise returns nil if a ceremony may be signed now, and records that. Unless expected is nil, it must be of that step.
func (g *Gate) Authorise(ctx context.Context, c api.Ceremony, expected *plan.Step) error {
	step, o, err := g.checkAgainstPlan(c, expected)
	if err != nil {
		return err
	}
	err = g.checkAgainstCluster(ctx, step, c, o)
	if session.IsIncomplete(ctx, err) || errors.Is(err, ErrApprovalsClosed) {
		return err // no difference was found
	} else if err != nil {
		return g.planDiffersError(c, err)
	}
	if err := g.CheckPreconditions(ctx, step, o); err != nil {
		return err
	}
	g.Announce(step, c)
	if err := g.recordIntentToSign(ctx, step, c); err != nil {
		return err
	}
	return g.Env.CheckPlanStillValid(ctx) // last, since a question may have taken long
}

// checkAgainstPlan has the checks that ask no node. It returns the step and the terms of a ceremony.
func (g *Gate) checkAgainstPlan(c api.Ceremony, expected *plan.Step) (*plan.Step, *fsm.CeremonyRequest, error) {
	o, err := fsm.ParseCeremonyRequest(c.Open)
	if err != nil {
		return nil, nil, g.planDiffersError(c, err)
	}
	step := g.Plan.StepNamedBy(o.Reason)
	if step == nil || expected != nil && step != expected {
		return nil, nil, g.planDiffersError(c, fmt.Errorf("its reason is %.100q", o.Reason))
	}
	if err := cmp.Or(CheckCommonFields(step, o, g.Session.ClockSkew), CheckParticipants(step, o)); err != nil {
		return nil, nil, g.planDiffersError(c, err)
	}
	if !g.IsAuthor && NeedsAuthorApproval(step, c, o) {
		return nil, nil, errAuthorNotApproved
	}
	return step, o, nil
}

// planDiffersError wraps the error of a failed check in ErrPlanDiffers.
func (g *Gate) planDiffersError(c api.Ceremony, err error) error {
	return hints.With(fmt.Sprintf("tell the other operators, and see nodectl ceremony show %.32s; "+
		"to end the plan: nodectl plan cancel %.16s", api.OneLine(c.ID), g.Plan.ID),
		fmt.Errorf("%w: %v", ErrPlanDiffers, err))
}

// recordIntentToSign writes to the journal that a ceremony will be signed. A signature cannot be withdrawn, so a second
// ceremony for the same step is the person's decision.
func (g *Gate) recordIntentToSign(ctx context.Context, step *plan.Step, c api.Ceremony) error {
	next := journal.SignedStep{Ceremony: c.ID, Hash: fsm.HashCeremonyRequest(c.Open).String()}
	return g.Env.RecordSignedStep(step, next, func(before journal.SignedStep) error {
		if before != (journal.SignedStep{}) && before != next {
			text := fmt.Sprintf("%s is tried again as ceremony %s; you have already signed ceremony %s for it, "+
				"and that signature cannot be withdrawn", step, c.ID, before.Ceremony)
			return g.Session.Ask(ctx, session.TopicRepeatStep, text)
		}
		return nil
	})
}

// CheckPlan returns an error if a plan does not fit the pins or this machine's clock. infeasibleErr, if set, is a
// change in the cluster that has made a step impossible.
func CheckPlan(s *session.Session, p *plan.Plan, infeasibleErr error) (err error) {
	file, doc := s.Trust.File, p.Doc
	pinned := plan.PlainSet(*file.Operators).Ref()
	staying := slices.DeleteFunc(slices.Clone(doc.Members), func(m plandoc.Member) bool { return m.Joins || m.Leaves })
	omitted := clusterfile.Without(s.Trust.Members(), plan.EndpointsOf(doc.Members))
	unknown := clusterfile.Without(plan.EndpointsOf(staying), s.Trust.Members())
	switch {
	case doc.Cluster != "" && doc.Cluster != file.Cluster.ID: // the plan of a set-up names no cluster
		err = fmt.Errorf("the plan is for cluster %.32q, which is not yours", doc.Cluster)
	case doc.Incarnation != s.Trust.Incarnation():
		err = errors.New("the cluster was restored or recovered since the plan was made")
	case !slices.ContainsFunc(p.Sets, func(s fsm.OperatorSet) bool { return s.Ref() == pinned }):
		err = errors.New("the operators or the policy are not those for which the plan was made")
	case !time.Now().Before(doc.Deadline):
		err = fmt.Errorf("the plan expired at %s", words.Time(doc.Deadline))
	case time.Until(doc.Created) > s.ClockSkew:
		err = fmt.Errorf("the plan is dated %s, in the future by this machine's clock", words.Time(doc.Created))
	case infeasibleErr != nil:
		err = infeasibleErr
	case len(omitted) > 0:
		return hints.With("if that member was removed: nodectl cluster refresh; otherwise the author makes a new plan",
			fmt.Errorf("your cluster file has a member that the plan lacks: %s", describe.Member(omitted[0])))
	case len(unknown) > 0:
		err = fmt.Errorf("the plan has a member that your cluster file lacks: %s", describe.Member(unknown[0]))
	}
	for _, m := range s.Trust.Members() {
		if named, _ := p.Member(m.ID); err == nil && named.Name != m.Name {
			err = fmt.Errorf("the plan gives member %s the name %s", m.Name, named.Name)
		}
	}
	if err != nil {
		return hints.With("its author gives the command again, which makes a new plan for what is left", err)
	}
	return nil
}
