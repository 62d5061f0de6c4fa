package console

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/plancmd"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

type planRequest struct {
	ID       string `json:"id"`       // the full ID, which is the digest of the plan that the page displayed
	Reason   string `json:"reason"`   // used only for a cancellation
	Question string `json:"question"` // the prompt that the user confirms
}

// planView is a plan together with the state of this console's follower for it.
type planView struct {
	plancmd.Review
	Status string        `json:"status"`
	Total  int           `json:"total"` // number of steps
	Here   followerState `json:"here"`
}

func (c *cluster) newPlanView(p *operator.Plan) planView {
	return planView{plancmd.NewReview(p), plancmd.DisplayState(p), len(p.Steps), c.followers.state(p.ID)}
}

// plans lists the plans without their steps.
func (c *cluster) plans(ctx context.Context, _ empty) (any, error) {
	ctx, cancel := context.WithTimeout(ctx, pollTimeout)
	defer cancel()
	list := []planView{}
	_, err := c.inSession(ctx, func(s *cli.Session) error {
		plans, err := s.Operator().Plans(ctx)
		for _, p := range plans {
			shown := c.newPlanView(p)
			shown.Steps, shown.Summary = nil, nil
			list = append(list, shown)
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
	own, err := trust.SignerFingerprint(c.key)
	if err != nil {
		return nil, err
	}

	const recent = 15 // seconds; a program that follows a plan reports every second
	follows := func(r api.PlanReport) bool { return r.State == api.PlanRunning && r.AgeSeconds <= recent }
	decided := func(r api.PlanReport) bool {
		return r.Fingerprint == own && (follows(r) || r.State == api.PlanDone || r.State == api.PlanCancelled)
	}

	var posted api.PostedPlans
	err = c.call(ctx, api.PlanList, nil, &posted)
	ids := []string{}
	for _, p := range posted.Plans {
		undecided := slices.ContainsFunc(p.Reports, follows) && !slices.ContainsFunc(p.Reports, decided)
		if undecided || c.followers.state(p.ID).Question != "" {
			ids = append(ids, p.ID)
		}
	}
	return ids, err
}

// withPlan calls work on the plan that has exactly this ID, and returns the plan's view.
func (c *cluster) withPlan(ctx context.Context, id string, work func(*cli.Session, *operator.Plan) error) (
	shown planView, err error,
) {
	_, err = c.inSession(ctx, func(s *cli.Session) error {
		p, err := s.Operator().ReviewPlan(ctx, id)
		if err != nil {
			return err
		}
		if p.ID != id {
			return cli.UsageErrorf("give the whole ID of the plan")
		}
		err = work(s, p)
		shown = c.newPlanView(p)
		return err
	})
	return shown, err
}

func (c *cluster) reviewPlan(ctx context.Context, q planRequest) (any, error) {
	return c.withPlan(ctx, q.ID, func(*cli.Session, *operator.Plan) error { return nil })
}

// approvePlan approves a plan and follows it in the background. It also resumes a plan that is already approved.
func (c *cluster) approvePlan(ctx context.Context, q planRequest) (any, error) {
	shown, err := c.withPlan(ctx, q.ID, func(s *cli.Session, p *operator.Plan) error {
		if p.Mine {
			return cli.UsageErrorf("you are the author of this plan: to resume it, give the command that made it again")
		}
		return s.Operator().ApprovePlan(ctx, p)
	})
	if err == nil {
		c.followers.start(q.ID, func(ctx context.Context, f *follower) *problem {
			return newProblem(c.followPlan(ctx, f, shown.Plan), c.app.HintFor)
		})
	}
	return empty{}, err
}

// followPlan signs the steps of p as they become due. Events go to the terminal and to f, and prompts go to f.
func (c *cluster) followPlan(ctx context.Context, f *follower, p *operator.Plan) error {
	c.app.Infof("approved plan %s: the console signs its steps", p.ID)
	defer c.app.Infof("the console no longer signs steps of plan %s", p.ID)
	_, err := c.inSession(ctx, func(s *cli.Session) error {
		config := s.OperatorConfig()
		toTerminal := config.Notify
		config.Notify = func(e operator.Event) { toTerminal(e); f.recordEvent(e) }
		config.Confirm = f.confirm
		return operator.New(config).FollowPlan(ctx, p, operator.PlanOptions{})
	})
	return err
}

func (c *cluster) answerPlan(_ context.Context, q planRequest) (any, error) {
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
		err := s.Operator().CancelPlan(ctx, p, q.Reason)
		if err == nil {
			s.App.Infof("cancelled plan %s", p.ID)
		}
		return err
	})
}
