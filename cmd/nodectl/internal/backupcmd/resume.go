package backupcmd

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
)

// ResumeCommand returns the "nodectl cluster resume" command.
func ResumeCommand(a *cli.App) *cobra.Command {
	var flags recoveryFlags
	c := &cobra.Command{
		Use: "resume --plan FILE", Aliases: []string{"go-on"},
		Short: "resume embedded nodes after their host program was restored",
		Long: `Resumes embedded nodes, which run inside a host program and use its log. When the
program is restored from a backup, they notice that the log has gone back in time, and
refuse every change. Keys can be used meanwhile. Restore the program as you would
without embedded nodes, then:

1. --plan names the file that is written. --addr names a node that refuses changes
   for this reason.
2. as many operators as must approve sign the plan, wherever their keys are:
   nodectl approve FILE --out SIGNATURE.
3. run the command with --plan and a --signature for each of them: the node then
   carries out the plan.

Deletions that are pending in the backup get a new waiting period of at least a day.
The plan names those keys: nodectl key undelete keeps them.

Keys made after the backup are gone from the cluster; devices quarantine their copies
(nodectl device quarantine). Keys that were deleted since are back, and so are the clients,
permissions and policies of that time: check them. To restore a cluster of nodectl
run, use nodectl cluster restore.`,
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
				return cli.UsageErrorf("the reason is in the plan that was signed: give --signature alone")
			}
			return executeResumePlan(ctx, a, &flags)
		},
	}
	c.Flags().StringVar(&flags.planPath, "plan", "", "`FILE` of the plan: written, or with --signature carried out")
	c.Flags().StringVar(&flags.reason, "reason", "", "`TEXT` for the audit log")
	c.Flags().StringArrayVar(&flags.signatureFiles, "signature", nil, "`FILE` of nodectl approve; repeatable")
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not ask")
	c.MarkFlagRequired("plan")
	return c
}

// createResumePlan requests a recovery plan from a running embedded node and writes it to a new file.
func createResumePlan(ctx context.Context, a *cli.App, flags *recoveryFlags) error {
	if _, err := os.Lstat(flags.planPath); !errors.Is(err, fs.ErrNotExist) {
		return cli.WithHint("name another file, or carry it out with --signature",
			fmt.Errorf("%s is there already", flags.planPath))
	}
	var response api.IncarnationPlan
	if err := a.Call(ctx, api.ClusterPlan, api.IncarnationPlanRequest{Reason: flags.reason}, &response); err != nil {
		return err
	}
	return writePlanFile(a, flags.planPath, response.Plan)
}

// executeResumePlan prompts for confirmation, and then sends the plan and its signatures to the node.
func executeResumePlan(ctx context.Context, a *cli.App, flags *recoveryFlags) error {
	plan, statement, approvals, err := readSignedPlan(ctx, a, flags)
	if err != nil {
		return err
	}
	prompt := fmt.Sprintf("the cluster begins incarnation %d with the restored state", statement.Incarnation)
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
			"send the plan to the node that made it, with the signatures of enough operators", err)
	}
	return a.ReportSuccess(plan, "incarnation %d has begun: check nodectl cluster status, "+
		"and the quarantined objects with nodectl device quarantine", statement.Incarnation)
}
