package approvecmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// PlanFlags holds the flags of the commands that create or approve a plan.
//
// Both kinds of command follow the plan, which means that they run until the plan ends. The author's command executes
// the steps, and each approver's command signs the ceremonies that the steps open. Each person's approval and progress
// are recorded in a journal on their own machine, so an interrupted command resumes without a second review.
//
// In an [operator.Plan], Mine means that the caller is the author, and Approved that the caller's journal records an
// approval. Refusal, if not nil, is the reason why the plan cannot be approved or resumed.
type PlanFlags struct {
	Reason  string
	Expires time.Duration
	DryRun  bool
	// Options are passed to [operator.Operator.FollowPlan], except for Progress.
	Options operator.PlanOptions
	// ApproverHint, if set, replaces the message that instructs the other approvers to run "nodectl approve".
	ApproverHint string

	planOutPath, escrowKeyPath string // --plan-out and --identity
}

// Register adds the flags of a command that creates a plan, and replaces c.PreRunE to validate them. Such a command
// always waits. It accepts --wait so that the flag works with every command that needs approvals.
func (f *PlanFlags) Register(a *cli.App, c *cobra.Command) {
	c.Flags().StringVar(&f.Reason, "reason", "", "`TEXT` shown to the approvers and recorded in the audit log")
	cli.SecondsVar(c.Flags(), &f.Expires, "approve-within", 24*time.Hour,
		"`DURATION` within which the plan must be approved and its steps signed")
	c.Flags().BoolVar(&f.DryRun, "dry-run", false, "show the plan, and change nothing")
	c.Flags().StringVar(&f.planOutPath, "plan-out", "", "also write the signed plan to `FILE`, for nodectl approve")
	cli.MarkOutputFlags(c, "plan-out")
	wait := c.Flags().Bool("wait", false, "wait for approvals, and run the plan to its end (the default)")
	c.PreRunE = func(c *cobra.Command, _ []string) error {
		if c.Flags().Changed("wait") && !*wait {
			return usage.Errorf("--wait cannot be turned off, because a plan advances only while this command runs")
		}
		return nil
	}
	addConfirmFlags(a, c)
}

func addConfirmFlags(a *cli.App, c *cobra.Command) {
	c.Flags().BoolVar(&a.Yes, "yes", false, "approve without prompting")
	c.Flags().UintVar(&a.StepRetries, "retries", 0,
		"sign up to `N` retries of steps that you have already signed, without prompting")
}

// Run calls [PlanFlags.Follow]. With --output json, it then prints the completed plan.
func (f *PlanFlags) Run(ctx context.Context, a *cli.App, op *operator.Operator, p *operator.Plan) error {
	if err := f.Follow(ctx, a, op, p); err != nil || f.DryRun {
		return err
	}
	return a.PrintResult(NewPlanReview(p), func(io.Writer) {})
}

// Follow shows a plan, prompts for approval unless the caller has already approved it, and follows the plan until it
// ends. It prints nothing on stdout.
//
// If f.DryRun is set, Follow instead prints the plan on stdout and changes nothing.
func (f *PlanFlags) Follow(ctx context.Context, a *cli.App, op *operator.Operator, p *operator.Plan) error {
	// An interrupted approver resumes even if the author reports the plan as done, because the approver's own part,
	// such as storing an escrow file, may be unfinished.
	approverCanResume := !p.Mine && p.Approved && p.Refusal == nil
	shareNotice, err := f.describeSentShare(ctx, a, op, p)
	switch {
	case err != nil:
		return err
	case f.DryRun && f.planOutPath != "":
		return usage.Errorf("--plan-out cannot be used with --dry-run, which does not sign the plan")
	case f.DryRun:
		if err := f.checkEscrowFiles(ctx, a, op, p); err != nil {
			return err
		}
		err := a.PrintResult(NewPlanReview(p), func(w io.Writer) { writeReview(w, p) })
		printNotice(a, shareNotice)
		return cmp.Or(err, refusalUnlessDone(p))
	case len(p.Steps) == 0:
		a.Infof("there is nothing to do")
		return nil
	case p.State == api.PlanDone && !approverCanResume:
		a.Infof("plan %.16s is already done; nothing was changed", p.ID)
		return nil
	}

	if err := f.prepareFiles(a, p); err != nil {
		return err
	}
	if err := f.checkEscrowFiles(ctx, a, op, p); err != nil {
		return err
	}
	if err := reviewAndApprovePlan(ctx, a, op, p, shareNotice); err != nil {
		return err
	}
	if err := f.writePlanFile(a, p); err != nil {
		return err
	}

	// An approver who received the ID before the nodes had the plan would not find it.
	options, printInstructions := f.Options, sync.OnceFunc(func() { f.printInstructions(a, p) })
	options.Progress = func(int, string) { printInstructions() }
	err = op.FollowPlan(ctx, p, options)
	f.warnOfExposedEscrowKeys(a, p) // an interrupted plan may have written escrow files too
	if err != nil {
		return explainInterruption(ctx, p, err)
	}
	a.Infof("plan %.16s is done: %s", p.ID, stepsDone(p))
	if p.Mine && slices.ContainsFunc(p.Steps, func(s operator.PlanStep) bool { return s.Kind == "remove" }) {
		a.Infof("warning: operators who did not take part in this plan still trust the removed node " +
			"until they run nodectl cluster refresh")
	}
	return nil
}

// printInstructions prints, for the author, the command that the other approvers must run. For an approver, it prints a
// reminder to leave this command running.
func (f *PlanFlags) printInstructions(a *cli.App, p *operator.Plan) {
	needsApprovals := func(s operator.PlanStep) bool { return s.Ceremony != "" || s.Kind == "remove" }
	needsOtherApprovers := p.Needed > 1 && (isRestore(p) || slices.ContainsFunc(p.Steps, needsApprovals))
	if p.Mine && needsOtherApprovers {
		command := "nodectl approve " + p.ID
		if f.Options.SendShare {
			command += " --send-share"
		}
		a.Infof("%s", cmp.Or(f.ApproverHint, "the other approvers must run: "+command))
		if f.Options.SendShare && f.ApproverHint == "" {
			a.Infof("approvers who store their escrow file or key elsewhere pass %s", sendShareFlags)
		}
	} else if !p.Mine && p.State != api.PlanDone {
		a.Infof("leave this command running: it checks and signs each step when %s begins it", p.Author)
	}
}

// reviewAndApprovePlan prints the review on stderr, obtains confirmation, and approves the plan. It skips these steps
// if the caller has already approved the plan. In either case it fails if the plan cannot continue, and otherwise
// prints notice.
func reviewAndApprovePlan(
	ctx context.Context, a *cli.App, op *operator.Operator, p *operator.Plan, notice string,
) error {
	if p.Approved {
		if p.Refusal == nil && p.State != api.PlanDone {
			a.Infof("resuming plan %.16s, which you have approved: %s done", p.ID, stepsDone(p))
			printNotice(a, notice)
		}
		return p.Refusal
	}
	if err := a.PrintTable(a.Err, func(w io.Writer) { writeReview(w, p) }); err != nil || p.Refusal != nil {
		return cmp.Or(err, p.Refusal)
	}
	if members := op.UnacceptedMembers(p); a.Yes && len(members) > 0 {
		return trust.UnacceptedError(members)
	}
	printNotice(a, notice)
	if err := a.Confirm(ctx, fmt.Sprintf("approve plan %.16s and all its steps", p.ID)); err != nil {
		return err
	}
	return op.ApprovePlan(ctx, p)
}

func printNotice(a *cli.App, notice string) {
	for line := range strings.Lines(notice) {
		a.Infof("%s", strings.TrimSuffix(line, "\n"))
	}
}

// writePlanFile writes the signed plan to the file that --plan-out specifies, if any.
func (f *PlanFlags) writePlanFile(a *cli.App, p *operator.Plan) error {
	if f.planOutPath == "" {
		return nil
	}
	content, err := p.Encode()
	if err != nil {
		return err
	}
	return a.WriteOutput(f.planOutPath, content, 0o644)
}

// abandonSetupHint explains how to abandon a cluster setup before there is a cluster file, which "ceremony deny" needs.
const abandonSetupHint = "to abandon a cluster setup before its first step, " +
	"each operator just stops their command, and can then run it with different arguments"

// explainInterruption replaces an error caused by a signal or by --timeout with one that reports the plan's progress
// and how to resume. It returns other errors unchanged. A ceremony that differs from the plan, or a cancellation of the
// plan, is reported as such even if ctx is done too.
func explainInterruption(ctx context.Context, p *operator.Plan, err error) error {
	if ctx.Err() == nil || errors.Is(err, operator.ErrPlanDiffers) || errors.Is(err, operator.ErrPlanCancelled) {
		return err
	}
	why := "interrupted"
	if errors.Is(ctx.Err(), context.DeadlineExceeded) {
		why = "timed out"
	}
	hint := fmt.Sprintf("run the same command again to resume, or cancel with nodectl ceremony deny %.16s", p.ID)
	if p.Done == 0 && p.Steps[0].Kind == plandoc.KindInit { // a cluster setup that has not created the cluster yet
		hint = "run the same command again to resume; " + abandonSetupHint
	} else if isRestore(p) { // there may be no member to receive a cancellation
		hint = "run the same command again to resume"
	}
	return cli.WithHint(hint, fmt.Errorf("%s after at least %s of plan %.16s", why, stepsDone(p), p.ID))
}
