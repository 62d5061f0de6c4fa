package console

import (
	"context"
	"errors"
	"slices"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// This file contains the endpoints for plans. An approver reviews a plan once, but its steps still need signatures.
// The approver's program therefore "follows" the plan: it signs each step that becomes due, and reports its
// progress to the nodes. The console does this in a background goroutine, called a follower.

// planRequest is the request of every endpoint that acts on one plan.
type planRequest struct {
	ID       string `json:"id"`       // the full ID, which is the digest of the plan that the page displayed
	Reason   string `json:"reason"`   // used only for a cancellation
	Question string `json:"question"` // the prompt that the user confirms
}

// planView is a plan together with the state of this console's follower for it.
type planView struct {
	approvecmd.PlanReview
	Status string        `json:"status"`
	Total  int           `json:"total"` // number of steps
	Here   followerState `json:"here"`
	// Unsupported is the reason why the plan can be approved only on the command line, or nil.
	Unsupported *problem `json:"unsupported,omitempty"`
}

// checkConsoleCanApprove returns an error if an approval of p involves checks that the console cannot make.
func checkConsoleCanApprove(p *operator.Plan) error {
	checksEscrow := func(s operator.PlanStep) bool { return s.Kind == "escrow" || s.Kind == "retire" }
	if !slices.ContainsFunc(p.Steps, checksEscrow) {
		return nil
	}
	return cli.WithHint("in the directory for your escrow files, run nodectl approve "+p.ID,
		errors.New("the console cannot approve this plan, because it cannot check your escrow key and file"))
}

func (c *cluster) newPlanView(p *operator.Plan) planView {
	return planView{approvecmd.NewPlanReview(p), approvecmd.PlanDisplayState(p), len(p.Steps), c.followers.state(p.ID),
		newProblem(checkConsoleCanApprove(p), c.app.HintFor)}
}

// plans lists the plans without their steps.
func (c *cluster) plans(ctx context.Context, _ empty) (any, error) {
	ctx, cancel := context.WithTimeout(ctx, pollTimeout)
	defer cancel()
	list := []planView{}
	_, err := c.inSession(ctx, func(s *cli.Session) error {
		plans, err := s.Operator().Plans(ctx)
		for _, p := range plans {
			view := c.newPlanView(p)
			view.Steps, view.Summary = nil, nil
			view.Intention = describe.Intention(p.Intention)
			list = append(list, view)
		}
		return err
	})
	return list, err
}

// waitingPlans returns the IDs of the plans that somebody is following and that await the caller's decision or
// confirmation. The page polls this endpoint, so it reads only one node's list and fetches no plan documents.
func (c *cluster) waitingPlans(ctx context.Context, _ empty) (any, error) {
	ctx, cancel := context.WithTimeout(ctx, pollTimeout)
	defer cancel()
	callerFingerprint, err := trust.SignerFingerprint(c.key)
	if err != nil {
		return nil, err
	}

	const maxAgeSeconds = 15 // a program that follows a plan reports every second
	isFollowing := func(r api.PlanReport) bool { return r.State == api.PlanRunning && r.AgeSeconds <= maxAgeSeconds }
	callerDecided := func(r api.PlanReport) bool {
		finished := r.State == api.PlanDone || r.State == api.PlanCancelled
		return r.Fingerprint == callerFingerprint && (isFollowing(r) || finished)
	}

	var posted api.PostedPlans
	err = c.call(ctx, api.PlanList, nil, &posted)
	ids := []string{}
	for _, p := range posted.Plans {
		undecided := slices.ContainsFunc(p.Reports, isFollowing) && !slices.ContainsFunc(p.Reports, callerDecided)
		if undecided || c.followers.state(p.ID).Question != "" {
			ids = append(ids, p.ID)
		}
	}
	return ids, err
}

// withPlan calls work on the plan that has exactly this ID, and returns the plan's view.
func (c *cluster) withPlan(ctx context.Context, id string, work func(*cli.Session, *operator.Plan) error) (
	view planView, err error,
) {
	_, err = c.inSession(ctx, func(s *cli.Session) error {
		p, err := s.Operator().ReviewPlan(ctx, id)
		if err != nil {
			return err
		}
		if p.ID != id {
			return usage.Errorf("malformed request: the full plan ID is required")
		}
		err = work(s, p)
		view = c.newPlanView(p)
		return err
	})
	return view, err
}

func (c *cluster) reviewPlan(ctx context.Context, q planRequest) (any, error) {
	return c.withPlan(ctx, q.ID, func(*cli.Session, *operator.Plan) error { return nil })
}

// approvePlan approves a plan and follows it in the background. It also resumes a plan that is already approved.
func (c *cluster) approvePlan(ctx context.Context, q planRequest) (any, error) {
	view, err := c.withPlan(ctx, q.ID, func(s *cli.Session, p *operator.Plan) error {
		if p.Mine {
			return usage.Errorf("you are the author of this plan: to resume it, rerun the command that created it")
		}
		if err := checkConsoleCanApprove(p); err != nil {
			return err
		}
		return s.Operator().ApprovePlan(ctx, p)
	})
	if err != nil {
		return empty{}, err
	}
	c.followers.start(q.ID, func(ctx context.Context, f *follower) *problem {
		err := c.followPlan(ctx, f, view.Plan)
		return newProblem(err, c.app.HintFor)
	})
	return empty{}, nil
}

// followPlan signs the steps of p as they become due. Events go to the terminal and to f, and prompts go to f.
func (c *cluster) followPlan(ctx context.Context, f *follower, p *operator.Plan) error {
	c.app.Infof("approved plan %s: the console will sign each step when it is due", p.ID)
	defer c.app.Infof("the console has stopped signing the steps of plan %s", p.ID)
	_, err := c.inSession(ctx, func(s *cli.Session) error {
		config := s.OperatorConfig()
		toTerminal := config.Notify
		config.Notify = func(e operator.Event) { toTerminal(e); f.recordEvent(e) }
		config.Confirm = f.prompt
		return operator.New(config).FollowPlan(ctx, p, operator.PlanOptions{})
	})
	return err
}

// confirmPlanPrompt passes the user's confirmation to the follower that is waiting for it.
func (c *cluster) confirmPlanPrompt(_ context.Context, q planRequest) (any, error) {
	return empty{}, c.followers.agree(q.ID, q.Question)
}

// stopPlan stops this console from signing a plan's steps, without cancelling the plan.
func (c *cluster) stopPlan(_ context.Context, q planRequest) (any, error) {
	c.followers.stop(q.ID)
	return empty{}, nil
}

func (c *cluster) cancelPlan(ctx context.Context, q planRequest) (any, error) {
	c.followers.stop(q.ID) // stop signing even if no node responds
	return c.withPlan(ctx, q.ID, func(s *cli.Session, p *operator.Plan) error {
		if err := s.Operator().CancelPlan(ctx, p, q.Reason); err != nil {
			return err
		}
		s.App.Infof("cancelled plan %s", p.ID)
		return nil
	})
}
