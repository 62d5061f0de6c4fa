// Package plancmd implements "nodectl plan", and the flags, review and output of all commands that create a plan.
//
// A plan is a signed list of steps that each approver reviews once. Its author and approvers then follow the plan:
// the author's command starts each step, and the approvers' commands sign the ceremonies that match the reviewed steps.
//
// Start with [Flags]. A command that creates a plan calls [Flags.Register] and [Flags.Run], and a command that approves
// one calls [Flags.Approve]. Package operator verifies and executes the plan.
package plancmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"regexp"
	"strings"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

// Command returns the "plan" command group.
func Command(a *cli.App) *cobra.Command {
	return cli.GroupCommand("plan", "manage plans, which combine several steps in one approval",
		listCommand(a), showCommand(a), approveCommand(a), cancelCommand(a))
}

// IsID reports whether an argument looks like a hexadecimal ID or ID prefix, rather than a file name.
var IsID = regexp.MustCompile(`^[0-9a-fA-F]{1,64}$`).MatchString

// withPlan opens a session, loads the named plan with loadPlan, and calls work.
func withPlan(
	a *cli.App, c *cobra.Command, name string, work func(context.Context, *operator.Operator, *operator.Plan) error,
) error {
	return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
		op := s.Operator()
		p, err := loadPlan(ctx, op, name)
		if err != nil {
			return err
		}
		return work(ctx, op, p)
	})
}

// loadPlan returns the plan that name identifies, which is an ID if it satisfies [IsID] and a path otherwise.
func loadPlan(ctx context.Context, op *operator.Operator, name string) (*operator.Plan, error) {
	if IsID(name) {
		return op.ReviewPlan(ctx, name)
	}
	const hint = "pass an ID from nodectl plan list, or a file written by --plan-out"
	content, err := cli.ReadFile(ctx, name, 2*api.MaxPlan, hint) // allow for the overhead of the file's encoding
	if err != nil {
		return nil, cli.WithHint(hint, err)
	}
	p, err := op.ReadPlan(ctx, content)
	if errors.Is(err, operator.ErrInvalid) {
		return nil, cli.WithHint(hint+"; to sign a recovery plan, run nodectl approve FILE --out SIGNATURE", err)
	}
	return p, err
}

func listCommand(a *cli.App) *cobra.Command {
	var all bool
	c := &cobra.Command{
		Use: "list", Short: "list unfinished plans", Args: cobra.NoArgs,
		Long: `Lists the plans known to the nodes and those that you have approved, newest first.
A plan is shown as running while its author's command is running, and as stopped
otherwise. The description comes from the author and is not verified. To see what a
plan really does, run nodectl plan show.`,
		Example: "  nodectl plan list\n  nodectl plan list --all",
		RunE: func(c *cobra.Command, _ []string) error {
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				plans, err := s.Operator().Plans(ctx)
				if err != nil {
					return err
				}
				return printPlans(a, plans, all)
			})
		},
	}
	c.Flags().BoolVar(&all, "all", false, "also list plans that are done, cancelled or invalid")
	return c
}

// printPlans prints a list of plans. Unless all is true, it omits those that are done or cannot continue.
func printPlans(a *cli.App, plans []*operator.Plan, all bool) error {
	listed := []Review{}
	for _, p := range plans {
		if all || (p.State != api.PlanDone && p.Refusal == nil) {
			listed = append(listed, NewReview(p))
		}
	}
	if hidden := len(plans) - len(listed); hidden > 0 {
		a.Infof("note: --all also lists %s", words.Count(hidden, "ended or invalid plan"))
	}
	return a.PrintResult(map[string][]Review{"plans": listed}, func(w io.Writer) {
		cli.Header(w, cli.Column{Name: "ID", ID: true}, "AUTHOR", "STATE", "STEPS", "APPROVED",
			cli.Column{Name: "EXPIRES", Optional: 1}, "DESCRIPTION")
		for _, p := range listed {
			cli.Row(w, p.ID, p.Author, DisplayState(p.Plan), fmt.Sprintf("%d/%d", p.Done, len(p.Steps)),
				cli.YesNo(p.Approved), words.Time(p.Deadline),
				strings.TrimSuffix(describe.Intention(p.Intention)+": "+p.Reason, ": "))
		}
	})
}

func showCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "show ID|FILE", Short: "show the steps of a plan, and its progress", Args: cobra.ExactArgs(1),
		Example: "  nodectl plan show 5d1c09be",
		RunE: func(c *cobra.Command, args []string) error {
			return withPlan(a, c, args[0], func(_ context.Context, _ *operator.Operator, p *operator.Plan) error {
				return a.PrintResult(NewReview(p), func(w io.Writer) {
					writeReview(w, p)
					writeProgress(w, p)
				})
			})
		},
	}
}

func approveCommand(a *cli.App) *cobra.Command {
	var f Flags
	c := &cobra.Command{
		Use: "approve ID|FILE", Short: "review a plan once, and sign each of its steps", Args: cobra.ExactArgs(1),
		Long: `Shows the steps of a plan, which hosts will see the DKEK, what cannot be undone, and
what is paused in the meantime. After you confirm, the command keeps running until the
plan ends, and signs the ceremony for each step. If a ceremony does not match the
plan, the command stops and shows the difference.

If the command is interrupted, run it again. It resumes without a second review.

If a step that you have already signed needs a new ceremony, you must confirm again
or pass --retries; --yes is not enough. With --yes, specify the full ID or a file.`,
		Example: "  nodectl plan approve 5d1c09be\n  nodectl plan approve replace.plan",
		RunE: func(c *cobra.Command, args []string) error {
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				return f.Approve(ctx, s, args[0])
			})
		},
	}
	f.RegisterApproverFlags(a, c)
	return c
}

// RegisterApproverFlags adds the flags that [Flags.Approve] reads, and replaces c.PreRunE to validate them.
func (f *Flags) RegisterApproverFlags(a *cli.App, c *cobra.Command) {
	addConfirmFlags(a, c)
	f.RegisterFileFlags(c)
	f.RegisterSendShare(c, "if the plan replaces lost shares and --dir has your escrow file")
	c.SetFlagErrorFunc(func(c *cobra.Command, err error) error {
		usageErr := c.Root().FlagErrorFunc()(c, err)
		// An approver is likely to copy --escrow from the command of the plan's author.
		if unknown, ok := errors.AsType[*pflag.NotExistError](err); ok && unknown.GetSpecifiedName() == "escrow" {
			return cli.WithHint("to send your escrow share, pass "+sendShareFlags, usageErr)
		}
		return usageErr
	})
	c.PreRunE = func(*cobra.Command, []string) error {
		// A script may approve with --send-share whether or not it has a file. The review then has a warning.
		if !f.Options.SendShare || (a.Yes && f.EscrowKeyLoader(a) != nil) {
			return nil
		}
		return f.checkShareFiles(a, "--dir", f.Options.Folder)
	}
}

// Approve reviews, approves and follows another author's plan. name is the plan's ID or the path of its file.
func (f *Flags) Approve(ctx context.Context, s *cli.Session, name string) error {
	op := s.Operator()
	p, err := loadPlan(ctx, op, name)
	if err != nil {
		return err
	}
	if p.Mine {
		return cli.WithHint("to resume the plan, repeat the command that created it",
			cli.UsageErrorf("you are the author of plan %.16s, so you do not need to approve it", p.ID))
	}
	// A malicious author can create two plans with the same ID prefix, and swap them after the approver has read one.
	// A first approval with --yes therefore does not accept an abbreviated ID.
	if s.App.Yes && !p.Approved && IsID(name) && len(name) < len(p.ID) {
		return cli.WithHint("copy the full ID from the output of nodectl plan show that you reviewed",
			cli.UsageErrorf("--yes requires the full ID of the plan"))
	}
	alreadyDone := p.State == api.PlanDone // read first, because Run updates p
	if err := f.Run(ctx, s.App, op, p); err != nil || !alreadyDone {
		return err
	}

	// When a plan removes a member, the commands that follow the plan also remove the member from their cluster files.
	// This approver arrived after the plan was done, so their cluster file may still trust a removed member.
	if err := s.TrustStore().Refresh(ctx); errors.Is(err, operator.ErrMemberGone) {
		s.App.Infof("warning: %s, but your cluster file still trusts it: "+
			"if the removal was intended, run nodectl cluster refresh", api.Plain(err.Error()))
	}
	return nil
}

func cancelCommand(a *cli.App) *cobra.Command {
	var reason string
	c := &cobra.Command{
		Use: "cancel ID|FILE", Short: "cancel a plan, and deny its open ceremonies", Args: cobra.ExactArgs(1),
		Long: `Cancels a plan, denies its ceremonies that are awaiting approval, and lists the
remaining steps. Completed steps are not undone, and an approved ceremony continues.

Any operator can cancel a plan, which stops the commands that its author and approvers
are running. A client with the approver role cancels only its own participation.`,
		Example: `  nodectl plan cancel 5d1c09be --reason "wrong machine"`,
		RunE: func(c *cobra.Command, args []string) error {
			if len(reason) > fsm.MaxReasonLen || !utf8.ValidString(reason) {
				return cli.UsageErrorf("--reason must be valid UTF-8 of at most %d bytes", fsm.MaxReasonLen)
			}
			// No cluster file exists before the first step of the plan that sets up a new cluster.
			if _, err := os.Stat(a.ClusterPath()); os.IsNotExist(err) {
				return cli.WithHint("specify the cluster file with --cluster; "+abandonSetupHint, err)
			}
			return withPlan(a, c, args[0], func(ctx context.Context, op *operator.Operator, p *operator.Plan) error {
				return cancelPlan(ctx, a, op, p, reason)
			})
		},
	}
	c.Flags().StringVar(&reason, "reason", "", "`TEXT` that explains the cancellation to the author and approvers")
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not prompt for confirmation")
	return c
}

func cancelPlan(ctx context.Context, a *cli.App, op *operator.Operator, p *operator.Plan, reason string) error {
	if a.IsInteractive() { // as with "ceremony deny", a script does not need --yes
		question := fmt.Sprintf("cancel plan %.16s by %s (%s done)", p.ID, p.Author, stepsDone(p))
		if err := a.Confirm(ctx, question); err != nil {
			return err
		}
	}
	// Cancel even a plan that appears to be done, because that may only be its author's unverified claim.
	if err := op.CancelPlan(ctx, p, reason); err != nil {
		return err
	}
	if p.Done >= len(p.Steps) {
		return a.ReportSuccess(NewReview(p), "plan %.16s was already done, and its changes remain in effect", p.ID)
	}
	a.Infof("cancelled plan %.16s after %s; these steps may not have been completed:", p.ID, stepsDone(p))
	return a.PrintResult(NewReview(p), func(w io.Writer) { writeSteps(w, p, p.Done) })
}
