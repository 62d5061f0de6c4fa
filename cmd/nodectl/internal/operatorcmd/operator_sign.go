package operatorcmd

import (
	"encoding/json"
	"errors"
	"io/fs"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
)

// signatureFile is the JSON file that holds an operator's signature of a recovery plan. The signature covers only the
// plan's statement, which specifies what is authorised, and not the plan's notes.
type signatureFile struct {
	Operator  string `json:"operator"` // fingerprint
	Signature []byte `json:"signature"`
}

// SignPlan displays the recovery plan at path, prompts for confirmation unless --yes is set, and writes the caller's
// signature to the new file out. It contacts no node, and works without a cluster file.
func SignPlan(a *cli.App, c *cobra.Command, path, out string) error {
	ctx, cancel := a.Context(c)
	defer cancel()
	plan, statement, err := ReadPlan(ctx, a, path)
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
