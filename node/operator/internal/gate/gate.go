// Package gate decides whether an approver's program may sign a ceremony on behalf of a plan.
//
// A job such as replacing a node takes several ceremonies. Their requests cannot be signed in
// advance, because each depends on the results of earlier ones. Instead, one operator, the author,
// writes a plan that lists the steps. Each approver reviews the plan once, and their program then
// signs the ceremony of each step unattended. The bytes to sign come from a node, which may be
// malicious, so the program must check that they contain only what the approver reviewed.
//
// Start with [Gate.Authorise], which runs those checks. node/operator/DESIGN.md lists them, and
// states what each one relies on.
//
// The package maintains these invariants:
//
//   - The terms of a ceremony are taken from the bytes to sign, not from a node's summary of them.
//   - A ceremony is signed only after a majority of the members has shown exactly those bytes as
//     awaiting approval. See [Environment.MajorityConfirms] for what counts as a majority.
//   - A ceremony is recorded in the approver's local journal before it is signed. A different
//     ceremony for the same step is signed only if the approver agrees at a prompt.
package gate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/journal"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// ErrPlanDiffers means that a ceremony is not what the plan permits at this point.
var ErrPlanDiffers = errors.New("the ceremony differs from the plan, and was not signed")

// These errors prevent a signature without indicating a mismatch, so the plan can continue.
var (
	// ErrApprovalsClosed means that a ceremony needs no more approvals, typically because other
	// approvers have already supplied enough.
	ErrApprovalsClosed = errors.New("the ceremony is no longer waiting for approvals")

	// errAuthorNotApproved means that the caller should retry once the plan's author has signed.
	errAuthorNotApproved = plan.WaitingError("the author of the plan has not approved the ceremony")
)

// A Gate checks and signs the ceremonies of one plan for one approver. It is not safe for
// concurrent use.
type Gate struct {
	Session *session.Session // the approver's client, cluster file and signing key
	Plan    *plan.Plan
	Env     Environment

	// IsAuthor reports whether the approver wrote the plan.
	IsAuthor bool
	// IsOperator reports whether the approver is an operator. Any other approver is a client that
	// is named in the approval rule of a key.
	IsOperator bool
	// Announce is called to tell the approver that a ceremony is about to be signed. It must not
	// be nil.
	Announce func(*plan.Step, api.Ceremony)

	// precheckedAt holds the ceremonies that passed the most recent call to Precheck, each with
	// the time at which its check started.
	precheckedAt map[precheckKey]time.Time
}

// An Environment gives a [Gate] access to the cluster's members and to the approver's journal, the
// local record of their progress through the plan. Package engine implements it.
type Environment interface {
	// MajorityConfirms calls confirms for one member after another, until the result is certain, and
	// reports whether it returned true for more than half of the members. Requests that use the context
	// passed to confirms go to that one member. MajorityConfirms returns an error if the result depends
	// on calls that failed.
	//
	// The members that count are those in the approver's cluster file that stay in the cluster
	// according to the plan. If the file lists no such member, all members in the file count.
	MajorityConfirms(ctx context.Context, confirms func(context.Context) (bool, error)) (bool, error)

	// Poll calls try repeatedly until it returns true. It returns false if try still returns false
	// after timeout (0 means no limit). Transient errors are retried for a while, regardless of
	// timeout, and other errors are returned.
	Poll(ctx context.Context, timeout time.Duration, try func() (bool, error)) (bool, error)

	// SyncCompletedSteps returns how many consecutive steps at the start of the plan are known to be
	// done. If those are fewer than want, it first queries the members and updates the journal.
	//
	// Most steps count as done once a majority shows them so. The exceptions, such as a step that only
	// the author can verify, are listed in node/operator/DESIGN.md.
	SyncCompletedSteps(ctx context.Context, want int) (int, error)

	// IsStepPending reports whether both a majority and the journal show step as not done. The
	// exceptions of SyncCompletedSteps apply here too.
	IsStepPending(ctx context.Context, step *plan.Step) (bool, error)

	// RecordSignedStep durably records next as the ceremony that is signed for step. It first calls
	// accept with the existing record, which is zero if there is none. If accept returns an error,
	// RecordSignedStep returns that error and records nothing.
	RecordSignedStep(step *plan.Step, next journal.SignedStep, accept func(previous journal.SignedStep) error) error

	// RecordNewKCV records the check value of the DKEK that the plan has generated or imported. It
	// fails if the journal already has a different one.
	RecordNewKCV(kcv string) error

	// CheckPlanStillValid returns an error if the plan has been cancelled or no longer passes
	// [CheckPlan].
	CheckPlanStillValid(ctx context.Context) error
}

// Approve signs the ceremony c and submits the approval, provided that [Gate.Authorise] allows it.
// It returns the updated ceremony. Every approval of a ceremony during a plan must go through it.
func (g *Gate) Approve(ctx context.Context, c api.Ceremony, expected *plan.Step) (api.Ceremony, error) {
	if err := g.Authorise(ctx, c, expected); err != nil {
		return api.Ceremony{}, err
	}
	return g.Session.SignApproval(ctx, c)
}

// Authorise returns nil if the ceremony c may be signed now, in which case it has recorded c in the
// journal. If expected is not nil, c must belong to that step. Authorise may prompt the approver.
//
// The error is one of the following:
//
//   - An error that wraps [ErrPlanDiffers], if c does not match the plan, or if a local failure prevents
//     the comparison.
//   - [ErrApprovalsClosed], if c is found to need no more approvals.
//   - A [plan.WaitingError], which means "try again later", if c must wait for the author's approval or for
//     a device.
//   - The unchanged error of a query (see [session.IsQueryFailure]), of [Gate.CheckPreconditions], of
//     the prompt, or of [Environment.CheckPlanStillValid].
func (g *Gate) Authorise(ctx context.Context, c api.Ceremony, expected *plan.Step) error {
	step, req, err := g.checkAgainstPlan(c, expected)
	if err != nil {
		return err
	}
	err = g.checkAgainstCluster(ctx, step, c, req)
	if session.IsQueryFailure(ctx, err) || errors.Is(err, ErrApprovalsClosed) {
		return err // a query failed or the signature is not needed; neither is a mismatch
	}
	if err != nil {
		return g.planDiffersError(c, err)
	}
	if err := g.CheckPreconditions(ctx, step, req); err != nil {
		return err
	}

	g.Announce(step, c)
	if err := g.recordIntentToSign(ctx, step, c); err != nil {
		return err
	}
	// This check comes last because recordIntentToSign may wait at a prompt, and the plan can
	// expire or be cancelled in the meantime.
	return g.Env.CheckPlanStillValid(ctx)
}

// checkAgainstPlan runs the checks that need no query to a node. It returns the step to which c
// belongs, and the parsed ceremony request.
func (g *Gate) checkAgainstPlan(c api.Ceremony, expected *plan.Step) (*plan.Step, *fsm.CeremonyRequest, error) {
	req, err := fsm.ParseCeremonyRequest(c.Open) // c.Open is the encoded request: the bytes to sign
	if err != nil {
		return nil, nil, g.planDiffersError(c, err)
	}
	step := g.Plan.StepForRequest(req)
	if step == nil || (expected != nil && step != expected) {
		return nil, nil, g.planDiffersError(c,
			fmt.Errorf("it does not identify the expected step (its reason is %.100q)", req.Reason))
	}
	fieldsErr := CheckCommonFields(step, req, g.Session.ClockSkew)
	participantsErr := CheckParticipants(step, req)
	if err := cmp.Or(fieldsErr, participantsErr); err != nil {
		return nil, nil, g.planDiffersError(c, err)
	}
	if !g.IsAuthor && NeedsAuthorApproval(step, c, req) {
		return nil, nil, errAuthorNotApproved
	}
	return step, req, nil
}

// planDiffersError returns an error that wraps [ErrPlanDiffers], includes the text of err, and has
// a hint that tells the approver what to do.
func (g *Gate) planDiffersError(c api.Ceremony, err error) error {
	return cause.CeremonyNotInPlan.Wrap(fmt.Errorf("%w: %v", ErrPlanDiffers, err), api.OneLine(c.ID), g.Plan.ID)
}

// recordIntentToSign records in the journal that c is about to be signed for step.
//
// If the journal already has a different ceremony for the step, the approver is prompted first. A
// signature cannot be withdrawn, so signing both ceremonies could let the step happen twice.
func (g *Gate) recordIntentToSign(ctx context.Context, step *plan.Step, c api.Ceremony) error {
	next := journal.SignedStep{Ceremony: c.ID, Hash: fsm.HashCeremonyRequest(c.Open).String()}
	return g.Env.RecordSignedStep(step, next, func(previous journal.SignedStep) error {
		if previous != (journal.SignedStep{}) && previous != next {
			prompt := fmt.Sprintf("%s is being retried as ceremony %s; you have already signed ceremony %s for it, "+
				"and that signature cannot be withdrawn, so the step could run twice", step, c.ID, previous.Ceremony)
			return g.Session.AskToConfirm(ctx, session.TopicRepeatStep, prompt)
		}
		return nil
	})
}

// CheckPlan returns an error if the plan p does not match the cluster, operators and members in the
// approver's cluster file, or is not valid at this time by the local clock. It sends no request.
// The cluster file must have pinned operators.
//
// infeasibleErr is normally nil. If the caller has found that a change in the cluster makes a step
// impossible, it passes the reason there. CheckPlan then reports that reason, with the same hint as for
// its own checks.
func CheckPlan(s *session.Session, p *plan.Plan, infeasibleErr error) (err error) {
	file, doc := s.Trust.File, p.Doc // the cluster file, and the signed content of the plan
	// Operator sets are compared by Ref. OperatorsWithoutClusterID omits the cluster ID, as the sets in a plan do.
	pinnedSet := plan.OperatorsWithoutClusterID(*file.Operators).Ref()
	// Members that join or leave during the plan may or may not be in the cluster file by now.
	permanent := slices.DeleteFunc(slices.Clone(doc.Members), func(m plandoc.Member) bool {
		return m.Joins || m.Leaves
	})
	notInPlan := clusterfile.SubtractMembers(s.Trust.Members(), plan.MemberEndpoints(doc.Members))
	notInFile := clusterfile.SubtractMembers(plan.MemberEndpoints(permanent), s.Trust.Members())

	switch {
	case plan.FindTerms[*plan.Import](p.Steps) != nil, plan.FindTerms[*plan.Resume](p.Steps) != nil:
		return plan.ErrRebuild
	case doc.Cluster != "" && !IsOfPinnedCluster(s, p): // a plan that creates the cluster has no ID
		err = fmt.Errorf("the plan is for cluster %.32q, not for the cluster in your cluster file", doc.Cluster)
	case doc.Incarnation != s.Trust.Incarnation() && !AwaitsRestore(s, p):
		err = errors.New("the cluster was restored or recovered after the plan was created")
	case !slices.ContainsFunc(p.OperatorSets, func(set fsm.OperatorSet) bool { return set.Ref() == pinnedSet }):
		// p.OperatorSets has the initial operator set, and each set that a step of the plan installs.
		err = errors.New("the plan was created for different operators or a different policy")
	case !time.Now().Before(doc.Deadline):
		err = fmt.Errorf("the plan expired at %s", words.Time(doc.Deadline))
	case time.Until(doc.Created) > s.ClockSkew:
		err = fmt.Errorf("the plan is dated %s, in the future by this machine's clock: "+
			"check this clock and the author's", words.Time(doc.Created))
	case infeasibleErr != nil:
		err = infeasibleErr
	case AwaitsRestore(s, p): // the restore replaces the members, which SignRestore compares with the evidence
	case len(notInPlan) > 0:
		return cause.MemberNotInPlan.New("your cluster file lists a member that is not in the plan: %s",
			describe.Member(notInPlan[0]))
	case len(notInFile) > 0:
		err = fmt.Errorf("the plan lists a member that is not in your cluster file: %s", describe.Member(notInFile[0]))
	default:
		err = checkMemberNames(p, s.Trust.Members())
	}
	if err != nil {
		return hints.Wrap("the plan's author must run their command again to plan the remaining steps", err)
	}
	return nil
}

// checkMemberNames checks that p uses the pinned name of each member. The approver reviews the plan with the names
// that it contains, so a wrong name would mislead them.
func checkMemberNames(p *plan.Plan, pinned []api.Endpoint) error {
	for _, m := range pinned {
		if planned, _ := p.Member(m.ID); planned.Name != m.Name {
			return fmt.Errorf("member %s of your cluster file is named %s in the plan", m.Name, planned.Name)
		}
	}
	return nil
}
