package backupcmd

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/operatorcmd"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
)

type resumeFlags struct {
	planPath, reason string
	signatureFiles   []string
}

// ResumeCommand returns the "nodectl cluster resume" command.
//
// The user runs it twice. Without --signature, it writes a recovery plan for the operators to sign offline. With their
// signatures, it executes that plan.
func ResumeCommand(a *cli.App) *cobra.Command {
	var flags resumeFlags
	c := &cobra.Command{
		Use: "resume --plan FILE", Aliases: []string{"go-on"},
		Short: "resume embedded nodes after their host program was restored",
		Long: `Resumes embedded nodes, which run inside a host program and use its log. When the
program is restored from a backup, they notice that the log has gone back in time, and
refuse every change. Key operations still work. Restore the program as you would
without embedded nodes, then:

1. Write a recovery plan: run the command with --plan FILE, and with --addr set to one
   of the nodes that refuse changes for this reason.
2. Have the required number of operators sign the plan on their own machines:
   nodectl approve FILE --out SIGNATURE.
3. Run the command with --plan and one --signature per operator. The node then
   executes the plan.

Deletions that are pending in the backup get a new waiting period of at least a day.
The plan lists those keys. To keep one, run nodectl key undelete.

Keys created after the backup disappear from the cluster, and devices quarantine their
copies (nodectl device quarantine). Keys deleted since the backup return, and clients,
permissions and policies revert to their state in the backup. The plan names the
changes that the node knows of, and the output ends with the commands that repeat them.

For standalone nodes (nodectl run), use nodectl cluster restore instead.`,
		Example: `  nodectl --addr unix:/srv/database/custodian/socket cluster resume ` +
			`--reason "restored from Sunday" --plan plan.json
  nodectl approve plan.json --out alice.sig
  nodectl --addr unix:/srv/database/custodian/socket cluster resume --plan plan.json --signature alice.sig`,
		Args: cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if len(flags.signatureFiles) == 0 {
				return createResumePlan(ctx, a, &flags)
			}
			if flags.reason != "" {
				return cli.UsageErrorf(
					"--signature cannot be combined with --reason: the signed plan already contains the reason")
			}
			return executeResumePlan(ctx, a, &flags)
		},
	}
	c.Flags().StringVar(&flags.planPath, "plan", "", "recovery plan `FILE` to write, or to execute with --signature")
	c.Flags().StringVar(&flags.reason, "reason", "", "`TEXT` for the audit log")
	c.Flags().StringArrayVar(&flags.signatureFiles, "signature", nil,
		"signature `FILE` written by nodectl approve; repeatable")
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not prompt for confirmation")
	c.MarkFlagRequired("plan")
	return c
}

// createResumePlan requests a recovery plan from a running embedded node and writes it to a new file.
func createResumePlan(ctx context.Context, a *cli.App, flags *resumeFlags) error {
	if _, err := os.Lstat(flags.planPath); !errors.Is(err, fs.ErrNotExist) {
		return cli.WithHint("choose another file for --plan, or add --signature to execute the existing plan",
			fmt.Errorf("%s already exists", flags.planPath))
	}
	var response api.IncarnationPlan
	if err := a.Call(ctx, api.ClusterPlan, api.IncarnationPlanRequest{Reason: flags.reason}, &response); err != nil {
		return err
	}
	return writePlanFile(a, flags.planPath, response.Plan)
}

// executeResumePlan prompts for confirmation, and then sends the plan and its signatures to the node.
func executeResumePlan(ctx context.Context, a *cli.App, flags *resumeFlags) error {
	plan, statement, approvals, err := readSignedPlan(ctx, a, flags)
	if err != nil {
		return err
	}
	prompt := fmt.Sprintf("the cluster will resume from the restored state as a new generation (incarnation %d)",
		statement.Incarnation)
	if err := a.Confirm(ctx, prompt); err != nil {
		return err
	}
	content, err := plan.Encode()
	if err != nil {
		return err
	}
	q := api.IncarnationRequest{Plan: content}
	for _, signed := range approvals {
		q.Approvals = append(q.Approvals, api.Approval{Operator: signed.Operator.String(), Signature: signed.Signature})
	}
	var ack api.Ack
	if err := a.Call(ctx, api.ClusterGoOn, q, &ack); err != nil {
		return hints.WrapIfCode(api.CodeNotAllowed,
			"send the plan to the node that created it (--addr), with the signatures of enough operators", err)
	}
	defer a.PrintCommands(plan.Commands)
	return a.ReportSuccess(plan, "the cluster has resumed (incarnation %d): run nodectl cluster status, "+
		"and check for quarantined objects with nodectl device quarantine", statement.Incarnation)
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

// readSignedPlan reads the plan file and the signature files. It returns the plan, the part of it that the operators
// sign (the statement), and their signatures. It prints the plan's notes even if a signature file cannot be read.
func readSignedPlan(
	ctx context.Context, a *cli.App, flags *resumeFlags,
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
