package operatorcmd

import (
	"context"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/clustercmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/api"
)

const removeHelp = `Removes operators, and revokes their join tokens. With --with, --rules, --client or --rekey,
it does the rest in the same plan, which each approver reviews once. The review lists
what the operator still holds. If the command is interrupted, run it again to resume.
See docs/tasks/operators.md.

Only a rule's own approvers can change it, so --rules needs their approval too, and comes
before the removal. A removal that would leave a rule with too few approvers is refused,
unless you pass --stolen. The rekey comes last, and is left out if something blocks it.

Without those flags, the removal is a single ceremony, with which you can also remove
yourself. An operator cannot block the ceremony that removes them, unless every operator
must approve. But with --with and --rules, they can deny the earlier one that adds the
successor. In that case, omit --rules or pass --stolen.`

type removeOptions struct {
	clustercmd.OperatorRemoval
	successorPath string
	ceremony      approvecmd.CeremonyFlags
}

func operatorRemove(a *cli.App) *cobra.Command {
	o := removeOptions{ceremony: approvecmd.CeremonyFlags{IfChanged: true}}
	c := &cobra.Command{
		Use:   "remove NAME|FINGERPRINT... [FILE.person...]",
		Short: "remove an operator, with their rules, clients and escrow share",
		Long:  removeHelp,
		Example: `  nodectl operator remove bob --reason "left the company"
  nodectl operator remove carol --with dave.person --rules --client carol-laptop
  nodectl operator remove carol --rules --rekey alice.person bob.person erin.person
  nodectl operator remove carol --stolen --reason "laptop stolen"`,
		Args: cobra.MinimumNArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			if o.needsPlan(c) {
				return o.runPlan(a, c, args)
			}
			request := api.GovernRequest{
				Approvals: o.Approvals, Remove: args, Stolen: o.Stolen, CeremonyTerms: o.ceremony.Terms(),
			}
			return runGovernCeremony(a, c, request, o.ceremony, nil /* no policy change */)
		},
	}
	f := c.Flags()
	f.StringVar(&o.successorPath, "with", "", "the .person `FILE` of a successor, who becomes an operator")
	cli.RejectEmpty(c, "with")
	f.BoolVar(&o.Stolen, "stolen", false,
		"the key is stolen or lost: remove it before any rule changes, even if a rule is left with too few approvers")
	f.IntVar(&o.Approvals, "approvals", 0, "new `NUMBER` of approvals that a ceremony needs; 0 means no change")
	o.ceremony.Register(c)
	o.Register(a, c)
	checkWaitFlags := c.PreRunE
	c.PreRunE = func(c *cobra.Command, args []string) error {
		if o.needsPlan(c) && cli.HasNoWait(c) {
			return usage.Errorf("--no-wait cannot be used with a plan, which advances only while this command runs")
		}
		return checkWaitFlags(c, args)
	}
	return c
}

// needsPlan reports whether the command line of c requests more than a single ceremony can do.
func (o *removeOptions) needsPlan(c *cobra.Command) bool {
	return o.successorPath != "" || o.IsRequested(c)
}

func (o *removeOptions) runPlan(a *cli.App, c *cobra.Command, args []string) error {
	if err := o.ceremony.Validate(); err != nil {
		return err
	}
	o.Reason = o.ceremony.Reason
	if c.Flags().Changed("approve-within") { // by default, a plan is valid for longer than a ceremony
		o.Expires = time.Duration(o.ceremony.Terms().ExpiresSeconds) * time.Second
	}
	if o.successorPath != "" {
		successor, err := a.ReadOperator(c.Context(), o.successorPath, "")
		if err != nil {
			return err
		}
		o.Successor = &successor
	}
	if err := o.ParseArgs(c.Context(), a, args); err != nil {
		return err
	}
	return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
		return o.Run(ctx, s, o.ceremony.Operator(s))
	})
}
