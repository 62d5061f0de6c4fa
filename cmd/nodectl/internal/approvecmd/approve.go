// Package approvecmd implements nodectl approve and nodectl ceremony, and the steps by which every other command
// obtains approvals: their flags, the review that an approver sees, and the wait for the result. Package operator
// decides what a review contains, and verifies and signs it. Three things can be approved, and each names its files:
//
//   - A ceremony is an operation that runs only after enough people have signed it. A command opens one with
//     [CeremonyFlags] and [RunCeremony].
//   - A plan is a signed list of steps that each approver reviews once. The author's command then starts each step,
//     and the approvers' commands sign the ceremonies that match the reviewed steps. A command that creates a plan
//     calls [PlanFlags.Register] and [PlanFlags.Run].
//   - A recovery plan lets embedded nodes use their host program's log key. Operators sign it offline.
package approvecmd

import (
	"context"
	"os"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/api"
)

const help = `Shows what you are asked to approve, and signs it with your key if you agree. Pass the
ID or the file that you were sent. Without one, the command lists what is waiting for
you. You can abbreviate an ID, except with --yes. To refuse, run nodectl ceremony deny.

You sign a ceremony once. Its description is derived from the exact bytes that you sign.
For a key operation or a client, routine details appear only with -o wide.
A line marked ! grants unusual privileges, or could not be interpreted. For a key
operation, pass your own copy of the input with --file: the file to be signed, the
ciphertext, or the peer's public key. If your copy differs, nothing is approved. For a
certificate, CRL or CSR, only the signed part must match. If a sole node with hardware
needs the DKEK for the ceremony, the command supplies it from your escrow file in --dir.

You review a plan once. Leave the command running while it checks and signs each step.
If it is interrupted, run it again. To sign a step for a second time, you must confirm
again or pass --retries; --yes is not enough.

To approve a restore, run the same nodectl cluster restore as its author instead.

A program with embedded nodes writes a recovery plan if it is locked out of the key of its
own log. You sign that plan with --out, which needs no network.`

// A flag that does not apply to the argument is an error, because the user relies on the check or file it requests.
var (
	errFileNotApplicable = usage.Errorf("--file can only be used with a ceremony ID")
	errOutNotApplicable  = usage.Errorf("--out can only be used with a recovery plan file")
	errSendNotApplicable = usage.Errorf("--send-share can only be used with a plan of nodectl cluster change")
)

type options struct {
	plan          PlanFlags
	inputPath     string // --file: the approver's own copy of the input of a key operation
	signaturePath string // --out: where to write the signature of a recovery plan
}

// Command returns the nodectl approve command.
func Command(a *cli.App) *cobra.Command {
	var o options
	c := &cobra.Command{
		Use: "approve [ID|FILE]", Short: "list, review and approve what is waiting for you", Long: help,
		Args: cobra.MaximumNArgs(1),
		Example: `  nodectl approve
  nodectl approve 5d1c09be
  nodectl approve 74415eeb --file release.tar
  nodectl approve plan.json --out alice.sig`,
		RunE: func(c *cobra.Command, args []string) error {
			if len(args) == 0 {
				return listWaiting(a, c)
			}
			return o.run(a, c, args[0])
		},
	}
	c.Flags().StringVar(&o.inputPath, "file", "", "approve only if the input of the key operation matches `FILE`")
	cli.RejectEmpty(c, "file")
	c.Flags().StringVar(&o.signaturePath, "out", "",
		"`FILE` for the signature of a recovery plan; it must not exist yet")
	o.plan.RegisterApproverFlags(a, c)
	return c
}

// listWaiting lists what the caller can approve. It rejects the flags of an approval, so that a script whose variable
// for the ID is empty does not appear to succeed.
func listWaiting(a *cli.App, c *cobra.Command) (err error) {
	c.LocalFlags().VisitAll(func(f *pflag.Flag) {
		if f.Changed {
			err = usage.Errorf("--%s requires the ID or file to approve", f.Name)
		}
	})
	if err != nil {
		return err
	}
	return listCeremonies(a, c, api.CeremonyListQuery{Open: true, Mine: true})
}

// run approves the ceremony, plan or recovery plan that name identifies. name is an ID, an ID prefix or a path.
func (o *options) run(a *cli.App, c *cobra.Command, name string) error {
	switch isID := isPlanID(name); {
	case o.inputPath != "" && !isID:
		return errFileNotApplicable
	case o.signaturePath != "" && isID:
		return errOutNotApplicable
	case o.signaturePath != "" && o.plan.Options.SendShare:
		return errSendNotApplicable
	case o.signaturePath != "": // a recovery plan is signed offline, so it needs no session
		return signRecoveryPlan(a, c, name, o.signaturePath)
	case !isID && isRecoveryPlan(c.Context(), a, name):
		return usage.Errorf("this is a recovery plan, which is signed offline: add --out FILE for your signature")
	case isID && a.Yes && len(name) < idDigits: // a node could offer another ID with the same prefix
		return usage.Errorf("--yes requires the full ID, but %s is abbreviated", name)
	}
	return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
		if isPlanID(name) {
			name = strings.ToLower(name)
		}
		namesCeremony, err := isCeremony(ctx, s, name)
		switch {
		case err != nil:
			return err
		case namesCeremony && o.plan.Options.SendShare:
			return errSendNotApplicable
		case namesCeremony:
			identity, _ := c.Flags().GetString("identity")
			a.SetEscrowSource(o.plan.Options.Folder, identity)
			return approveCeremony(ctx, s, name, o.inputPath)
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
	_, _, err := readRecoveryPlan(ctx, a, path)
	return err == nil
}
