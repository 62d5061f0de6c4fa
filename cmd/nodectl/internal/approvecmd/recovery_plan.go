package approvecmd

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
)

// signatureFile is the JSON file that holds an operator's signature of a recovery plan. The signature covers only the
// plan's statement, which specifies what is authorised, and not the plan's notes.
type signatureFile struct {
	Operator  string `json:"operator"` // fingerprint
	Signature []byte `json:"signature"`
}

// signRecoveryPlan displays the recovery plan at path, prompts for confirmation unless --yes is set, and writes the
// caller's signature to the new file out. It contacts no node, and works without a cluster file.
func signRecoveryPlan(a *cli.App, c *cobra.Command, path, out string) error {
	ctx, cancel := a.Context(c)
	defer cancel()
	plan, statement, err := readRecoveryPlan(ctx, a, path)
	if err != nil {
		return err
	}
	clusterFile, err := a.ReadClusterFile(ctx)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	op := (&cli.Session{App: a, File: clusterFile}).Operator() // the session is offline, so it has no client
	review, err := op.ReviewRecovery(plan.Statement)
	if err != nil {
		return err
	}
	for _, note := range plan.Notes {
		a.Infof("reported by the node, unverified: %s", note)
	}
	a.Infof("reason: %s", statement.Reason)
	if a.Yes { // otherwise the prompt shows the summary
		a.Infof("the plan: %s", review.Summary)
	}
	if err := a.Confirm(ctx, review.Summary); err != nil {
		return err
	}
	approval, err := op.ApproveRecovery(ctx, review)
	if err != nil {
		return err
	}

	signed := signatureFile{Operator: approval.Operator.String(), Signature: approval.Signature}
	content, err := json.MarshalIndent(signed, "", "  ")
	if err != nil {
		return err
	}
	if err := cli.WriteNew(out, append(content, '\n'), 0o644); err != nil {
		return err
	}
	return a.ReportSuccess(signed, "signed; wrote %s: copy it to the node that created the plan", out)
}

// readRecoveryPlan reads a recovery plan, which lets embedded nodes use their host program's log key. It returns the
// plan and the statement in it that operators sign.
func readRecoveryPlan(ctx context.Context, a *cli.App, path string) (*node.RecoveryPlan, *fsm.RecoverStatement, error) {
	content, err := a.ReadText(ctx, path, maxRecoveryPlanSize,
		"pass the recovery plan that the host program has written")
	if err != nil {
		return nil, nil, err
	}
	plan, statement, err := node.ParseRecoveryPlan(content)
	if err != nil {
		return nil, nil, cli.WithHint("let the host program create a new plan; "+
			"to approve a file written by --plan-out, run nodectl approve FILE without --out",
			fmt.Errorf("%s: %w", path, err))
	}
	return plan, statement, nil
}

// maxRecoveryPlanSize is the maximum size of a plan file, in bytes.
const maxRecoveryPlanSize = 1 << 20
