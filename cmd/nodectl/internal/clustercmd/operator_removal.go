package clustercmd

import (
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

// OperatorRemoval is the part of nodectl operator remove that runs a plan.
type OperatorRemoval struct {
	operator.OperatorRemoval
	plan  approvecmd.PlanFlags
	rekey rekeyFlags
}

// sharedFlags are the flags that an OperatorRemoval takes over from the other commands that run a plan.
var sharedFlags = []string{
	"dry-run", "plan-out", "retries", "dir", "identity",
	"writer", "checker", "person", "escrow-threshold", "accept-outage", "not-lost",
}

// Register adds the flags of the plan, except for those that c already has for its ceremony, such as --reason.
func (o *OperatorRemoval) Register(a *cli.App, c *cobra.Command) {
	f := c.Flags()
	f.BoolVar(&o.Rules, "rules", false,
		"rewrite the approval rules that name the operator, whose place the successor takes")
	f.StringArrayVar(&o.Clients, "client", nil, "`CLIENT` to remove too, by name or fingerprint; repeatable")
	cli.RejectEmpty(c, "client")
	f.BoolVar(&o.Rekey, "rekey", false, "replace the DKEK, with a new escrow for the named people")

	var all cobra.Command
	o.plan.Register(a, &all)
	o.plan.RegisterFileFlags(&all)
	o.rekey.register(&all)
	cli.AddNotLostFlag(&all, &o.NotLost)
	f.AddFlag(all.Flags().Lookup("yes"))
	for _, name := range sharedFlags {
		f.AddFlag(all.Flags().Lookup(name))
	}
}

// IsRequested reports whether the command line of c has a flag that only a plan can honour.
func (o *OperatorRemoval) IsRequested(c *cobra.Command) bool {
	return o.Rules || o.Rekey || o.Clients != nil || slices.ContainsFunc(sharedFlags, c.Flags().Changed)
}

// ParseArgs completes the request from args, which are the operators to remove and, with --rekey, the .person files
// for the new escrow.
func (o *OperatorRemoval) ParseArgs(ctx context.Context, a *cli.App, args []string) (err error) {
	var files []string
	for _, arg := range args {
		if o.Rekey && strings.HasSuffix(arg, ".person") {
			files = append(files, arg)
		} else {
			o.Operators = append(o.Operators, arg)
		}
	}
	o.Hosts, o.EscrowThreshold, o.AcceptOutage = o.rekey.hosts, o.rekey.threshold, o.rekey.acceptOutage
	o.Escrow, err = o.rekey.readPeople(ctx, a, files)
	return err
}

// Run drafts the plan, follows it to completion, and prints the remaining manual steps. It fails after the removal if
// the plan had to leave out a requested rekey.
func (o *OperatorRemoval) Run(ctx context.Context, s *cli.Session, op *operator.Operator) error {
	p, err := op.PlanOperatorRemoval(ctx, o.OperatorRemoval)
	if err != nil {
		return err
	}
	if err := o.plan.Follow(ctx, s.App, op, p); err != nil || o.plan.DryRun {
		return err
	}
	rekeys := slices.ContainsFunc(p.Steps, func(step operator.PlanStep) bool { return step.Kind == "drop" })
	if o.Rekey && !rekeys && len(p.Steps) > 0 {
		return cli.WithHint("resolve the obstacle that the warning above names, and run the same command again",
			errors.New("the operator is removed, but the DKEK is not replaced yet"))
	}

	dkek, err := s.DKEKStatus(ctx)
	if err != nil {
		return cli.WithHint(repeatHint, err)
	}
	result := changeResult{PlanReview: approvecmd.NewPlanReview(p), KCV: dkek.KCV}
	if o.Successor != nil {
		result.Next = append(result.Next, "send your cluster file to "+o.Successor.Name)
	}
	if rekeys {
		result.Sharing = fetchEscrowHash(ctx, s, dkek)
	}
	if rekeys && dkek.Rekey != nil && dkek.Rekey.Step == api.RekeyRetire {
		result.Next = append(result.Next, retirementSteps("nodectl cluster change --retire")...)
	}
	return s.App.PrintResult(result, result.writeNextSteps)
}
