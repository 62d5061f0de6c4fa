package plancmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

// Flags are the flags of all commands that make a plan.
type Flags struct {
	Reason  string
	Expires time.Duration
	DryRun  bool
	// Options are set by the command's own flags.
	Options operator.PlanOptions
	// Others, if set, says what the other approvers do instead of nodectl plan approve.
	ApproverHint string

	out, identity string
}

// Register adds the flags to a command.
func (f *Flags) Register(a *cli.App, c *cobra.Command) {
	c.Flags().StringVar(&f.Reason, "reason", "", "`TEXT` for the approvers and for the audit log")
	cli.SecondsVar(c.Flags(), &f.Expires, "expires", 24*time.Hour, "no step of the plan is signed after `DURATION`")
	c.Flags().BoolVar(&f.DryRun, "dry-run", false, "show the plan, and change nothing")
	c.Flags().StringVar(&f.out, "plan-out", "", "also write the signed plan to `FILE`, for nodectl approve")
	cli.MarkOutputFlags(c, "plan-out")
	addConfirmFlags(a, c)
}

func addConfirmFlags(a *cli.App, c *cobra.Command) {
	c.Flags().BoolVar(&a.Yes, "yes", false, "approve without being asked")
	c.Flags().UintVar(&a.StepRetries, "retries", 0,
		"sign up to `N` new ceremonies for steps that you have signed before, without being asked")
}

// Run is [Flags.Follow], and then prints the result.
func (f *Flags) Run(ctx context.Context, a *cli.App, op *operator.Operator, p *operator.Plan) error {
	if err := f.Follow(ctx, a, op, p); err != nil || f.DryRun {
		return err
	}
	return a.PrintResult(NewReview(p), func(io.Writer) {})
}

// Follow shows a plan, asks for the caller's approval unless the journal has it, and follows the plan to its end. It
// serves authors and approvers alike. It prints nothing on stdout, except that with DryRun it only prints the plan.
func (f *Flags) Follow(ctx context.Context, a *cli.App, op *operator.Operator, p *operator.Plan) error {
	switch {
	case f.DryRun && f.out != "":
		return cli.UsageErrorf("give --dry-run or --plan-out, not both: a dry run signs no plan")
	case f.DryRun:
		err := a.PrintResult(NewReview(p), func(w io.Writer) { writeReview(w, p) })
		return cmp.Or(err, refusalUnlessDone(p))
	case len(p.Steps) == 0:
		a.Infof("there is nothing to do")
		return nil
	case p.State == api.PlanDone && (p.Mine || !p.Approved || p.Refusal != nil):
		a.Infof("plan %.16s is already done; nothing was changed", p.ID)
		return nil
	}
	if err := f.prepareFiles(a, p); err != nil {
		return err
	}
	if err := reviewAndApprove(ctx, a, op, p); err != nil {
		return err
	}
	if err := f.writePlanFile(a, p); err != nil {
		return err
	}
	f.printInstructions(a, p)
	if err := op.FollowPlan(ctx, p, f.Options); err != nil {
		return explainInterruption(ctx, p, err)
	}
	a.Infof("plan %.16s is done: %s", p.ID, stepsDone(p))
	if p.Mine && slices.ContainsFunc(p.Steps, func(s operator.PlanStep) bool { return s.Kind == "remove" }) {
		a.Infof("warning: operators who took no part still trust the removed node, until they run nodectl cluster refresh")
	}
	return nil
}

func (f *Flags) printInstructions(a *cli.App, p *operator.Plan) {
	hasCeremony := func(s operator.PlanStep) bool { return s.Ceremony != "" }
	if p.Mine && p.Needed > 1 && slices.ContainsFunc(p.Steps, hasCeremony) {
		a.Infof("%s", cmp.Or(f.ApproverHint, "the other approvers run: nodectl plan approve "+p.ID))
	} else if !p.Mine && p.State != api.PlanDone {
		a.Infof("leave this command running: it checks and signs each step when %s begins it", p.Author)
	}
}

func reviewAndApprove(ctx context.Context, a *cli.App, op *operator.Operator, p *operator.Plan) error {
	if p.Approved {
		if p.Refusal == nil && p.State != api.PlanDone {
			a.Infof("resuming plan %.16s, which you have approved: %s done", p.ID, stepsDone(p))
		}
		return p.Refusal
	}
	if err := a.PrintTable(a.Err, func(w io.Writer) { writeReview(w, p) }); err != nil || p.Refusal != nil {
		return cmp.Or(err, p.Refusal)
	}
	if err := a.Confirm(ctx, fmt.Sprintf("approve plan %.16s and all its steps", p.ID)); err != nil {
		return err
	}
	return op.ApprovePlan(ctx, p)
}

func (f *Flags) writePlanFile(a *cli.App, p *operator.Plan) error {
	if f.out == "" {
		return nil
	}
	content, err := p.Encode()
	if err != nil {
		return err
	}
	return a.WriteOutput(f.out, content, 0o644)
}

// abandonSetupHint is the advice for the time without a cluster file, which nodectl plan cancel needs.
const abandonSetupHint = "before its first step, cluster setup needs no cancellation: " +
	"each operator stops their command, and may give it again with other arguments"

// explainInterruption replaces the error that follows from a signal or from --timeout.
func explainInterruption(ctx context.Context, p *operator.Plan, err error) error {
	if ctx.Err() == nil || errors.Is(err, operator.ErrPlanDiffers) || errors.Is(err, operator.ErrPlanCancelled) {
		return err
	}
	why := "interrupted"
	if errors.Is(ctx.Err(), context.DeadlineExceeded) {
		why = "timed out"
	}
	hint := fmt.Sprintf("give the same command again to resume, or end the plan: nodectl plan cancel %.16s", p.ID)
	if p.Done == 0 && p.Steps[0].Kind == plandoc.KindInit {
		hint = "give the same command again to resume; " + abandonSetupHint
	}
	return cli.WithHint(hint, fmt.Errorf("%s after %s of plan %.16s", why, stepsDone(p), p.ID))
}
