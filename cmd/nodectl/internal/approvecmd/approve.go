// Package approvecmd implements nodectl approve. It determines whether the argument refers to a ceremony, a plan or a
// recovery plan, and delegates the review and signing to the corresponding command.
package approvecmd

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/ceremonycmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/operatorcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/plancmd"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

const help = `Shows what you are asked to approve, and signs it with your key if you agree. Pass the
ID or the file that you were sent:

  a ceremony ID        You sign once. For a key operation, --file compares the input with your own copy.
  a plan ID or file    You review once. Leave the command running while it checks and signs each step.
  a recovery plan      You sign offline. Copy the signature file (--out) to the node.

You can abbreviate an ID, except with --yes. To see what is waiting for approval, run
nodectl ceremony list --mine and nodectl plan list. To refuse a request, run
nodectl ceremony deny or nodectl plan cancel.

For details of the three cases, see the help of nodectl ceremony approve,
nodectl plan approve and nodectl operator sign.`

// ceremonyDigits is the number of hexadecimal digits in a ceremony ID. A plan ID is longer.
const ceremonyDigits = 2 * len(fsm.CeremonyID{})

// A flag that does not apply to the argument is an error, because the user relies on the check or file it requests.
var (
	errFileNotApplicable = cli.UsageErrorf("--file can only be used with a ceremony ID")
	errOutNotApplicable  = cli.UsageErrorf("--out can only be used with a recovery plan file")
	errSendNotApplicable = cli.UsageErrorf("--send-share can only be used with a plan of nodectl cluster change")
)

type options struct {
	plan          plancmd.Flags
	inputPath     string // --file: the approver's own copy of the input of a key operation
	signaturePath string // --out: where to write the signature of a recovery plan
}

// Command returns the nodectl approve command.
func Command(a *cli.App) *cobra.Command {
	var o options
	c := &cobra.Command{
		Use: "approve ID|FILE", Short: "review and approve a ceremony, a plan or a recovery plan", Long: help,
		Args: cobra.ExactArgs(1),
		Example: `  nodectl approve 5d1c09be
  nodectl approve 74415eeb --file release.tar
  nodectl approve plan.json --out alice.sig`,
		RunE: func(c *cobra.Command, args []string) error { return o.run(a, c, args[0]) },
	}
	c.Flags().StringVar(&o.inputPath, "file", "", "approve only if the input of the key operation matches `FILE`")
	cli.RejectEmpty(c, "file")
	c.Flags().StringVar(&o.signaturePath, "out", "",
		"`FILE` for the signature of a recovery plan; it must not exist yet")
	o.plan.RegisterApproverFlags(a, c)
	return c
}

// run approves the ceremony, plan or recovery plan that name identifies. name is an ID, an ID prefix or a path.
func (o *options) run(a *cli.App, c *cobra.Command, name string) error {
	switch isID := plancmd.IsID(name); {
	case o.inputPath != "" && !isID:
		return errFileNotApplicable
	case o.signaturePath != "" && isID:
		return errOutNotApplicable
	case o.signaturePath != "" && o.plan.Options.SendShare:
		return errSendNotApplicable
	case o.signaturePath != "": // a recovery plan is signed offline, so it needs no session
		return operatorcmd.SignPlan(a, c, name, o.signaturePath)
	case !isID && isRecoveryPlan(c.Context(), a, name):
		return cli.UsageErrorf("this is a recovery plan, which is signed offline: add --out FILE for your signature")
	case isID && a.Yes && len(name) < ceremonyDigits: // a node could offer another ID with the same prefix
		return cli.UsageErrorf("--yes requires the full ID, but %s is abbreviated", name)
	}
	return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
		if plancmd.IsID(name) {
			name = strings.ToLower(name)
		}
		namesCeremony, err := isCeremony(ctx, s, name)
		switch {
		case err != nil:
			return err
		case namesCeremony && o.plan.Options.SendShare:
			return errSendNotApplicable
		case namesCeremony:
			return ceremonycmd.Approve(ctx, s, name, o.inputPath)
		case o.inputPath != "":
			return errFileNotApplicable
		}
		return o.plan.Approve(ctx, s, name)
	})
}

// isRecoveryPlan reports whether path is a regular file that contains a recovery plan. A pipe is not examined, because
// that would consume its content before it could be read as an ordinary plan.
func isRecoveryPlan(ctx context.Context, a *cli.App, path string) bool {
	if info, err := os.Stat(path); err != nil || !info.Mode().IsRegular() {
		return false
	}
	_, _, err := operatorcmd.ReadPlan(ctx, a, path)
	return err == nil
}

// isCeremony reports whether name refers to a ceremony rather than a plan. A path, or an ID that is too long for a
// ceremony, refers to a plan. Any other ID is looked up, and must match either a ceremony or a plan.
func isCeremony(ctx context.Context, s *cli.Session, name string) (bool, error) {
	if !plancmd.IsID(name) || len(name) > ceremonyDigits {
		return false, nil
	}
	notFound := &api.Error{Code: api.CodeNotFound}
	_, err := ceremonycmd.FindCeremony(ctx, s, name)
	if err != nil && !errors.Is(err, notFound) {
		return false, err
	}
	matchesCeremony := err == nil
	if matchesCeremony && len(name) == ceremonyDigits {
		return true, nil // a complete ceremony ID takes precedence over a prefix of a plan ID
	}

	// Errors other than notFound are ignored here. If name refers to a plan, the caller loads that plan again.
	_, planErr := s.Operator().ReviewPlan(ctx, name)
	switch {
	case matchesCeremony && planErr == nil:
		return false, cli.UsageErrorf("ID %s matches both a ceremony and a plan: specify more digits", name)
	case !matchesCeremony && errors.Is(planErr, notFound):
		return false, &api.Error{Code: api.CodeNotFound, Message: fmt.Sprintf("there is no ceremony or plan %s", name),
			Hint: "see nodectl ceremony list and nodectl plan list; if the nodes have restarted, " +
				"the plan's author must run their command again to resend it"}
	}
	return matchesCeremony, nil
}
