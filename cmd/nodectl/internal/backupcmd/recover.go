package backupcmd

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/daemon"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/operatorcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
)

// recoveryFlags holds the flags of recover and restore, which work on a stopped node. Resume uses some of the fields.
type recoveryFlags struct {
	config               settings.Config
	configPath, planPath string // --config, --plan
	reason               string
	lost, signatureFiles []string
	acceptLoss           bool
}

func (flags *recoveryFlags) register(c *cobra.Command) {
	c.Flags().StringVar(&flags.configPath, "config", "",
		"the node's YAML configuration `FILE`; the node must be stopped")
	c.Flags().StringVar(&flags.planPath, "plan", "", "recovery plan `FILE` to write, or to execute with --signature")
	c.Flags().StringSliceVar(&flags.lost, "lost", nil, "name or ID of a permanently lost `MEMBER`; repeatable")
	c.Flags().StringVar(&flags.reason, "reason", "", "`TEXT` for the audit log")
	c.Flags().BoolVar(&flags.acceptLoss, "accept-loss", false,
		"continue even if data will be lost; without this flag, the command fails and reports what would be lost")
	c.Flags().StringArrayVar(&flags.signatureFiles, "signature", nil,
		"signature `FILE` written by nodectl approve; repeatable")
	c.MarkFlagRequired("plan")
	flags.config.RegisterFlags(c)
}

// openStopped opens the data directory of the stopped node that the flags specify.
func openStopped(ctx context.Context, a *cli.App, c *cobra.Command, flags *recoveryFlags) (*node.Stopped, error) {
	// A running node requires an absolute path, but this flag names a directory for one command.
	if dir := &flags.config.Backups.Dir; *dir != "" {
		absolute, err := filepath.Abs(*dir)
		if err != nil {
			return nil, err
		}
		*dir = absolute
	}
	if err := flags.config.Load(ctx, c, a.Getenv, flags.configPath); err != nil {
		return nil, err
	}
	config, err := daemon.NodeConfig(&flags.config, nil /* logger */)
	if err != nil {
		return nil, err
	}
	if flags.config.SealSource == "prompt" { // unlike the daemon, this command can prompt the user
		if config.Seal, err = secret.ParseSource("prompt", "seal secret"); err != nil {
			return nil, err
		}
	}
	if _, err := os.Stat(flags.config.Dir); err != nil {
		return nil, cli.WithHint("specify the node's data directory with --config FILE or --dir DIR", err)
	}
	s, err := node.OpenStopped(ctx, config)
	switch {
	case errors.Is(err, node.ErrInUse):
		return nil, cli.WithHint("stop the node first: systemctl stop keycustodian", err)
	case errors.Is(err, node.ErrSealed):
		return nil, cli.WithHint(
			"supply the node's seal secret with --seal-source file:PATH or --seal-source prompt", err)
	}
	return s, err
}

// RecoverCommand returns the "nodectl cluster recover" command.
//
// The user runs it twice. Without --signature, it writes a recovery plan for the operators to sign offline
// (createPlan). With their signatures, it executes that plan (executePlan).
func RecoverCommand(a *cli.App) *cobra.Command {
	var flags recoveryFlags
	c := &cobra.Command{
		Use: "recover --plan FILE", Short: "recover from a surviving node when the quorum is permanently lost",
		Long: `Recovers a cluster that has permanently lost so many members that the rest have no
quorum. Run it on the surviving node with the newest log. Stop that node first, and
leave the other survivors running.

1. Write a recovery plan: run the command with --plan FILE, and --lost for each lost
   member. It fails if a lost member responds, if another survivor does not respond
   or has a newer log, or if enough voters remain for a quorum. A disconnected or
   sealed member also appears lost, so make sure that no lost member can ever return.
   If the leader failed while removing a member, pass that member to --lost too,
   unless it is still running. Pass a copy of your off-site backups to --backup-dir:
   the plan then keeps the operators and the policy that they show, and names the keys
   and revocations that this node has missed.
2. Have the required number of operators sign the plan on their own machines:
   nodectl approve FILE --out SIGNATURE.
3. Run the command with --plan and one --signature per operator, then start the node.

Lost members are removed permanently, with their shares. The cluster begins a new
generation (incarnation), and open ceremonies are cancelled. Changes that only the lost
members had acknowledged are lost; all others are preserved. The old log is kept in
the data directory as raft-before-INCARNATION.`,
		Example: `  nodectl cluster recover --config /etc/keycustodian/config.yaml ` +
			`--lost b --lost c --reason "destroyed" --plan plan.json
  nodectl approve plan.json --out alice.sig
  nodectl cluster recover --config /etc/keycustodian/config.yaml --plan plan.json --signature alice.sig`,
		Args: cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if len(flags.signatureFiles) == 0 {
				return createPlan(ctx, a, c, &flags, func(s *node.Stopped) (*node.RecoveryPlan, error) {
					return s.PlanRecovery(ctx,
						node.RecoverOptions{Lost: flags.lost, Reason: flags.reason, AcceptLoss: flags.acceptLoss})
				})
			}
			if len(flags.lost) > 0 || flags.reason != "" || flags.acceptLoss {
				return cli.UsageErrorf("--signature cannot be combined with --lost, --reason or --accept-loss: " +
					"the signed plan already specifies them")
			}
			return executePlan(ctx, a, c, &flags, planExecutor{
				promptFormat: "the cluster will be recovered from this node as a new generation (incarnation %d)",
				nextSteps: "start the node, then every operator runs nodectl cluster refresh. " +
					"If you have backups that were not in --backup-dir, run nodectl key import-backup DIRECTORY " +
					"before you create or rotate any key: it lists what this node has missed",
				execute: func(s *node.Stopped, plan *node.RecoveryPlan, approvals []fsm.Approval) error {
					return s.Recover(ctx, plan, approvals)
				},
			})
		},
	}
	flags.register(c)
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not prompt for confirmation")
	return c
}

// createPlan opens the stopped node, calls build to create a recovery plan, and writes the plan to a new file.
func createPlan(
	ctx context.Context, a *cli.App, c *cobra.Command, flags *recoveryFlags,
	build func(*node.Stopped) (*node.RecoveryPlan, error),
) error {
	if _, err := os.Lstat(flags.planPath); !errors.Is(err, fs.ErrNotExist) {
		return cli.WithHint("choose another file for --plan, or add --signature to execute the existing plan",
			fmt.Errorf("%s already exists", flags.planPath))
	}
	s, err := openStopped(ctx, a, c, flags)
	if err != nil {
		return err
	}
	defer s.Close()
	done := a.StartProgress("contacting the other members")
	plan, err := build(s)
	done()
	if err != nil {
		return cli.WithHint("nothing was changed", err)
	}
	content, err := plan.Encode()
	if err != nil {
		return err
	}
	return writePlanFile(a, flags.planPath, content)
}

// writePlanFile writes an encoded recovery plan to a new file, and prints the plan's notes and the next steps.
func writePlanFile(a *cli.App, path string, content []byte) error {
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
	defer a.PrintCommands(plan.Commands)
	return a.ReportSuccess(plan, "wrote %s; nothing has changed yet. next: "+
		"have the required number of operators run nodectl approve PLAN --out SIGNATURE, "+
		"then repeat this command with --plan and --signature", path)
}

// A planExecutor holds the parts of executePlan that differ between recover and restore.
type planExecutor struct {
	promptFormat string // the start of the confirmation prompt, with %d for the incarnation
	nextSteps    string // printed after a success
	hintSuffix   string // appended to the hint if execute fails
	execute      func(*node.Stopped, *node.RecoveryPlan, []fsm.Approval) error
}

// prompt returns the text that the user must confirm.
func (c planExecutor) prompt(statement *fsm.RecoverStatement) string {
	text := fmt.Sprintf(c.promptFormat, statement.Incarnation)
	switch len(statement.Lost) {
	case 0:
		return text
	case 1:
		return text + "; 1 member will be removed permanently, with its share and any data that only it had"
	}
	return fmt.Sprintf("%s; %d members will be removed permanently, with their shares "+
		"and any data that only they had", text, len(statement.Lost))
}

// executePlan prompts for confirmation, and then executes a signed recovery plan on the stopped node.
func executePlan(ctx context.Context, a *cli.App, c *cobra.Command, flags *recoveryFlags, executor planExecutor) error {
	plan, statement, approvals, err := readSignedPlan(ctx, a, flags)
	if err != nil {
		return err
	}
	if err := a.Confirm(ctx, executor.prompt(statement)); err != nil {
		return err
	}
	s, err := openStopped(ctx, a, c, flags)
	if err != nil {
		return err
	}
	defer s.Close()
	done := a.StartProgress("contacting the other members")
	err = executor.execute(s, plan, approvals)
	done()
	if err != nil {
		return cli.WithHint(
			"the plan has not taken effect on this node: fix the cause and run the command again"+executor.hintSuffix,
			err)
	}
	if len(plan.Commands) > 0 { // operators cannot sign anything until their cluster files follow the new members
		defer a.PrintCommands(append([]string{"nodectl cluster refresh"}, plan.Commands...))
	}
	return a.ReportSuccess(plan, "executed the recovery plan on this node (incarnation %d): %s",
		statement.Incarnation, executor.nextSteps)
}

// readSignedPlan reads the plan file and the signature files. It returns the plan, the part of it that the operators
// sign (the statement), and their signatures. It prints the plan's notes even if a signature file cannot be read.
func readSignedPlan(
	ctx context.Context, a *cli.App, flags *recoveryFlags,
) (*node.RecoveryPlan, *fsm.RecoverStatement, []fsm.Approval, error) {
	plan, statement, err := operatorcmd.ReadPlan(ctx, a, flags.planPath)
	if err != nil {
		return nil, nil, nil, err
	}
	approvals, err := operatorcmd.ReadSignatures(ctx, a, flags.signatureFiles)
	for _, note := range plan.Notes {
		a.Infof("%s", note)
	}
	return plan, statement, approvals, err
}
