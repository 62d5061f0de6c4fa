package backupcmd

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/daemon"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/operatorcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
)

// offline are the flags of commands on a stopped node.
type offline struct {
	config           settings.Config
	path, plan       string // --config, --plan
	reason           string
	lost, signatures []string
	acceptLoss       bool
}

func (o *offline) add(c *cobra.Command) {
	c.Flags().StringVar(&o.path, "config", "", "YAML `FILE` of the node, which must not be running")
	c.Flags().StringVar(&o.plan, "plan", "", "`FILE` of the plan: written, or with --signature carried out")
	c.Flags().StringSliceVar(&o.lost, "lost", nil, "`MEMBER` that never comes back, by name or ID; repeatable")
	c.Flags().StringVar(&o.reason, "reason", "", "`TEXT` for the audit log")
	c.Flags().BoolVar(&o.acceptLoss, "accept-loss", false,
		"continue even if data is lost; without this flag the error says what would be lost")
	c.Flags().StringArrayVar(&o.signatures, "signature", nil, "`FILE` of nodectl approve; repeatable")
	c.MarkFlagRequired("plan")
	o.config.RegisterFlags(c)
}

// openStopped opens the data folder of the node that the flags name.
func openStopped(ctx context.Context, a *cli.App, c *cobra.Command, o *offline) (*node.Stopped, error) {
	if err := o.config.Load(ctx, c, a.Getenv, o.path); err != nil {
		return nil, err
	}
	config, err := daemon.NodeConfig(&o.config, nil)
	if err != nil {
		return nil, err
	}
	if o.config.SealSource == "prompt" { // a person can answer here, other than at a daemon
		if config.Seal, err = secret.ParseSource("prompt", "seal secret"); err != nil {
			return nil, err
		}
	}
	if _, err := os.Stat(o.config.Dir); err != nil {
		return nil, cli.WithHint("name the node's data folder: --config FILE or --dir FOLDER", err)
	}
	s, err := node.OpenStopped(ctx, config)
	switch {
	case errors.Is(err, node.ErrInUse):
		return nil, cli.WithHint("stop the node first: systemctl stop keycustodian", err)
	case errors.Is(err, node.ErrSealed):
		return nil, cli.WithHint("give the node's seal secret: --seal-source file:PATH or prompt", err)
	}
	return s, err
}

// RecoverCommand returns nodectl cluster recover.
func RecoverCommand(a *cli.App) *cobra.Command {
	var o offline
	c := &cobra.Command{
		Use: "recover --plan FILE", Short: "recover from a surviving node when the quorum is permanently lost",
		Long: `Recovers a cluster that has permanently lost so many members that the rest have no
quorum. Run it on the survivor whose log is the newest, and stop that node first;
leave the other survivors running. Three steps:

1. --lost names the members that never come back, and --plan the file that is
   written. Refused if a lost member answers, if another survivor does not
   answer or has a newer log, or if enough voters are left. A member that is
   merely cut off or sealed does not answer either: make sure that it never comes back.
   If the leader failed during a removal, name the member that was being removed too,
   unless it still runs.
2. as many operators as must approve sign the plan, wherever their keys are:
   nodectl approve FILE --out SIGNATURE.
3. run the command with --plan and a --signature for each of them, then start the node.

Lost members are removed permanently, with their shares. The cluster begins a new
generation (incarnation), and open ceremonies are void. Changes that only lost members
had acknowledged are lost; the survivor has all others. The former log stays next to
the new one, as raft-before-INCARNATION in the data folder.`,
		Example: `  nodectl cluster recover --config /etc/keycustodian/config.yaml ` +
			`--lost b --lost c --reason "destroyed" --plan plan.json
  nodectl approve plan.json --out alice.sig
  nodectl cluster recover --config /etc/keycustodian/config.yaml --plan plan.json --signature alice.sig`,
		Args: cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if len(o.signatures) == 0 {
				return plan(ctx, a, c, &o, func(s *node.Stopped) (*node.RecoveryPlan, error) {
					return s.PlanRecovery(ctx,
						node.RecoverOptions{Lost: o.lost, Reason: o.reason, AcceptLoss: o.acceptLoss})
				})
			}
			if len(o.lost) > 0 || o.reason != "" || o.acceptLoss {
				return cli.UsageErrorf("the signed plan says what is lost, and why: give --signature or --lost")
			}
			return carryOut(ctx, a, c, &o, carrying{
				begins: "the cluster begins incarnation %d",
				then:   "start the node, then run nodectl cluster refresh and nodectl cluster status",
				out: func(s *node.Stopped, plan *node.RecoveryPlan, approvals []fsm.Approval) error {
					return s.Recover(ctx, plan, approvals)
				},
			})
		},
	}
	o.add(c)
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not ask")
	return c
}

// plan writes the plan that a stopped node makes, and prints its notes.
func plan(
	ctx context.Context, a *cli.App, c *cobra.Command, o *offline, make func(*node.Stopped) (*node.RecoveryPlan, error),
) error {
	if _, err := os.Lstat(o.plan); !errors.Is(err, fs.ErrNotExist) {
		return cli.WithHint("name another file, or carry it out with --signature",
			fmt.Errorf("%s is there already", o.plan))
	}
	s, err := openStopped(ctx, a, c, o)
	if err != nil {
		return err
	}
	defer s.Close()
	done := a.StartProgress("asking the other members")
	plan, err := make(s)
	done()
	if err != nil {
		return cli.WithHint("nothing was changed", err)
	}
	content, err := plan.Encode()
	if err != nil {
		return err
	}
	return wrotePlan(a, o.plan, content)
}

// wrotePlan writes a plan file, and prints the plan's notes.
func wrotePlan(a *cli.App, path string, content []byte) error {
	plan, _, err := node.ParseRecoveryPlan(content)
	if err != nil {
		return err
	}
	if err := cli.WriteNew(path, content, 0o644); err != nil {
		return err
	}
	for _, note := range plan.Notes {
		a.Infof("%s", note)
	}
	return a.ReportSuccess(plan, "wrote %s; nothing is changed yet. next: "+
		"as many operators as must approve run nodectl approve PLAN --out SIGNATURE, "+
		"then repeat this command with --plan and --signature", path)
}

// carrying says how a signed plan is carried out.
type carrying struct {
	begins string // the beginning of the question, with a verb for the incarnation
	then   string // what to do next
	unless string // added to the hint after a refusal
	out    func(*node.Stopped, *node.RecoveryPlan, []fsm.Approval) error
}

// question returns what the caller must confirm.
func (c carrying) question(statement *fsm.RecoverStatement) string {
	text := fmt.Sprintf(c.begins, statement.Incarnation)
	switch len(statement.Lost) {
	case 0:
		return text
	case 1:
		return text + ", without 1 member, which is removed for ever with its share and everything that only it had"
	}
	return fmt.Sprintf("%s, without %d members, which are removed for ever with their shares "+
		"and everything that only they had", text, len(statement.Lost))
}

func carryOut(ctx context.Context, a *cli.App, c *cobra.Command, o *offline, carry carrying) error {
	plan, statement, approvals, err := signedPlan(ctx, a, o)
	if err != nil {
		return err
	}
	if err := a.Confirm(ctx, carry.question(statement)); err != nil {
		return err
	}
	s, err := openStopped(ctx, a, c, o)
	if err != nil {
		return err
	}
	defer s.Close()
	done := a.StartProgress("asking the other members")
	err = carry.out(s, plan, approvals)
	done()
	if err != nil {
		return cli.WithHint("the node's next start would see no change: fix the cause, and run this again"+carry.unless, err)
	}
	return a.ReportSuccess(plan, "incarnation %d begins here: %s", statement.Incarnation, carry.then)
}

// signedPlan reads a plan with its signatures, and prints the plan's notes.
func signedPlan(
	ctx context.Context, a *cli.App, o *offline,
) (*node.RecoveryPlan, *fsm.RecoverStatement, []fsm.Approval, error) {
	plan, statement, err := operatorcmd.ReadPlan(ctx, a, o.plan)
	if err != nil {
		return nil, nil, nil, err
	}
	approvals, err := operatorcmd.ReadSignatures(ctx, a, o.signatures)
	for _, note := range plan.Notes {
		a.Infof("%s", note)
	}
	return plan, statement, approvals, err
}
