package approvecmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"regexp"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

// isPlanID reports whether an argument looks like a hexadecimal ID or ID prefix, rather than a file name.
var isPlanID = regexp.MustCompile(`^[0-9a-fA-F]{1,64}$`).MatchString

// isRestore reports whether p begins with a restore.
func isRestore(p *operator.Plan) bool { return len(p.Steps) > 0 && p.Steps[0].Kind == "restore" }

// loadPlan returns the plan that name identifies, which is an ID if it satisfies [isPlanID] and a path otherwise.
func loadPlan(ctx context.Context, op *operator.Operator, name string) (*operator.Plan, error) {
	if isPlanID(name) {
		return op.ReviewPlan(ctx, name)
	}
	const hint = "pass an ID from nodectl ceremony list, or a file written by --plan-out"
	content, err := usage.ReadFile(ctx, name, 2*api.MaxPlan, hint) // allow for the overhead of the file's encoding
	if err != nil {
		return nil, cli.WithHint(hint, err)
	}
	p, err := op.ReadPlan(ctx, content)
	if errors.Is(err, operator.ErrInvalid) {
		return nil, cli.WithHint(hint+"; to sign a recovery plan, run nodectl approve FILE --out SIGNATURE", err)
	}
	return p, err
}

// showPlan prints the review and the progress of a plan. name is the plan's ID or the path of its file.
func showPlan(ctx context.Context, s *cli.Session, name string) error {
	p, err := loadPlan(ctx, s.Operator(), name)
	if err != nil {
		return err
	}
	return s.App.PrintResult(NewPlanReview(p), func(w io.Writer) {
		writeReview(w, p)
		writeProgress(w, p)
	})
}

// RegisterApproverFlags adds the flags that [PlanFlags.Approve] reads, and replaces c.PreRunE to validate them.
func (f *PlanFlags) RegisterApproverFlags(a *cli.App, c *cobra.Command) {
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
func (f *PlanFlags) Approve(ctx context.Context, s *cli.Session, name string) error {
	op := s.Operator()
	p, err := loadPlan(ctx, op, name)
	if err != nil {
		return err
	}
	if isRestore(p) {
		return cli.WithHint("run nodectl cluster restore with the same arguments as "+p.Author,
			usage.Errorf("plan %.16s is a restore, which each approver computes from their own evidence", p.ID))
	}
	if p.Mine {
		return cli.WithHint("to resume the plan, repeat the command that created it",
			usage.Errorf("you are the author of plan %.16s, so you do not need to approve it", p.ID))
	}
	// A malicious author can create two plans with the same ID prefix, and swap them after the approver has read one.
	// A first approval with --yes therefore does not accept an abbreviated ID.
	if s.App.Yes && !p.Approved && isPlanID(name) && len(name) < len(p.ID) {
		return cli.WithHint("copy the full ID from the output of nodectl ceremony show that you reviewed",
			usage.Errorf("--yes requires the full ID of the plan"))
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

// cancelPlan cancels a plan, and prints its remaining steps. name is the plan's ID or the path of its file.
func cancelPlan(ctx context.Context, s *cli.Session, name, reason string) error {
	a, op := s.App, s.Operator()
	p, err := loadPlan(ctx, op, name)
	if err != nil {
		return err
	}
	if a.IsInteractive() { // a script does not need --yes, because a cancellation grants no access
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
		return a.ReportSuccess(NewPlanReview(p), "plan %.16s was already done, and its changes remain in effect", p.ID)
	}
	a.Infof("cancelled plan %.16s after %s; these steps may not have been completed:", p.ID, stepsDone(p))
	return a.PrintResult(NewPlanReview(p), func(w io.Writer) { writeSteps(w, p, p.Done) })
}
