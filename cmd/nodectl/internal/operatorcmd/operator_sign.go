package operatorcmd

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"slices"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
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
	review, err := op.ReviewRecovery(plan.Statement, nil /* no backup to compare */)
	if err != nil {
		return err
	}
	for _, note := range plan.Notes {
		a.Infof("reported by the node, unverified: %s", note)
	}
	commands, err := warnOfMissingChanges(ctx, a, statement, plan.Proof, clusterFile)
	if err != nil {
		return err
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

	// Warn if the signer is not a pinned operator. The exception is a statement that authorises the use of one key
	// (LogKey): that key's approvers may have to sign, and they need not be operators.
	isSigner := func(o api.OperatorKey) bool { return fsm.FingerprintOf(o.Public) == approval.Operator }
	canCheckSigner := clusterFile != nil && clusterFile.Operators != nil && statement.LogKey == ""
	if canCheckSigner && !slices.ContainsFunc(clusterFile.Operators.Operators, isSigner) {
		a.Infof("warning: your cluster file does not list your key as an operator's, " +
			"so the node may refuse this signature: check --key and --cluster")
	}

	signed := signatureFile{Operator: approval.Operator.String(), Signature: approval.Signature}
	content, err := json.MarshalIndent(signed, "", "  ")
	if err != nil {
		return err
	}
	if err := cli.WriteNew(out, append(content, '\n'), 0o644); err != nil {
		return err
	}
	defer a.PrintCommands(commands)
	return a.ReportSuccess(signed, "signed; wrote %s: copy it to the node that created the plan", out)
}

// ReadSignatures reads files written by nodectl approve --out. Verifying the signatures is left to the node.
func ReadSignatures(ctx context.Context, a *cli.App, paths []string) ([]fsm.Approval, error) {
	var approvals []fsm.Approval
	for _, path := range paths {
		content, err := a.ReadText(ctx, path, cli.MaxKeyFile,
			"pass a signature file written by nodectl approve --out")
		if err != nil {
			return nil, err
		}
		approval, err := ParseSignature(content)
		if err != nil {
			return nil, cli.WithHint("pass a signature file written by nodectl approve --out",
				fmt.Errorf("%s is not a valid signature file: %w", path, err))
		}
		approvals = append(approvals, approval)
	}
	return approvals, nil
}

// ParseSignature parses a file written by nodectl approve --out. It does not verify the signature.
func ParseSignature(content []byte) (fsm.Approval, error) {
	var signed signatureFile
	if err := textfile.JSON(content, &signed, false /* strict */); err != nil {
		return fsm.Approval{}, err
	}
	operator, err := client.ParseFingerprint(signed.Operator)
	return fsm.Approval{Operator: dkek.Fingerprint(operator), Signature: signed.Signature}, err
}
