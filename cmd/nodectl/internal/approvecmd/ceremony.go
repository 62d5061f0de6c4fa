package approvecmd

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"os"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

// CeremonyCommand returns the "nodectl ceremony" command.
func CeremonyCommand(a *cli.App) *cobra.Command {
	return cli.GroupCommand("ceremony", "list, show and deny the ceremonies and plans that need approvals",
		ceremonyList(a), ceremonyWatch(a), ceremonyShow(a), ceremonyDeny(a))
}

// CeremonyFlags are the flags of all commands that open a ceremony.
type CeremonyFlags struct {
	Reason        string
	NotLost       []string      // set by [cli.AddNotLostFlag], in the commands that have that flag
	approveWithin time.Duration // the ceremony's lifetime
	NoWait        bool          // do not wait for approvals, or for the ceremony to complete
	IfChanged     bool          // skip a ceremony that would change nothing
	force         bool          // open the ceremony even if it would change nothing
	clockSkew     time.Duration // the tolerated difference between the cluster's clocks and this machine's

	// NeedsFiles is not a flag. It marks a ceremony whose files are written or entered on the nodes after its approval.
	NeedsFiles bool
}

// Register adds the flags to a command.
func (f *CeremonyFlags) Register(c *cobra.Command) {
	cli.AddApprovalFlags(c, &f.Reason, &f.approveWithin, &f.NoWait)
	cli.DurationVar(c.Flags(), &f.clockSkew, "clocks-apart", operator.DefaultClockSkew,
		"tolerate a difference of up to `DURATION` between the cluster's clocks and this machine's; "+
			"the ceremony may then stay open that much longer")
}

// Terms returns the ceremony's terms, as specified by the flags.
func (f *CeremonyFlags) Terms() api.CeremonyTerms {
	return api.CeremonyTerms{Reason: f.Reason, ExpiresSeconds: int64(f.approveWithin / time.Second), NotLost: f.NotLost}
}

// Validate returns a usage error if a duration is out of its range, or if flags contradict each other.
func (f *CeremonyFlags) Validate() error {
	if err := cli.ValidateApprovalFlags(f.Reason, f.approveWithin); err != nil {
		return err
	}
	if f.IfChanged && f.force {
		return usage.Errorf("--if-changed and --force cannot be used together")
	}
	if f.clockSkew < 0 || f.clockSkew > fsm.MaxCeremonyTTL {
		return usage.Errorf("--clocks-apart must be between 0 and %s", words.Duration(fsm.MaxCeremonyTTL))
	}
	return nil
}

// Operator returns a client that opens and signs ceremonies in the session, with the clock skew that the flags allow.
func (f *CeremonyFlags) Operator(s *cli.Session) *operator.Operator {
	config := s.OperatorConfig()
	config.ClockSkew = cmp.Or(f.clockSkew, -1) // -1 allows no skew, whereas 0 would select the default
	return operator.New(config)
}

// RunCeremony opens a ceremony by calling open, an Operator method, with request. Unless f.NoWait is set, it waits
// for the ceremony to complete. It then prints the result.
//
// A ceremony that writes or reads files completes only through further commands on the nodes, which the caller may
// have to run. RunCeremony therefore waits only for its approval, unless the caller passed --wait.
func RunCeremony[R any](
	a *cli.App, c *cobra.Command, f CeremonyFlags,
	open func(*operator.Operator, context.Context, R) (api.Ceremony, error), request R,
) error {
	if err := f.Validate(); err != nil {
		return err
	}
	return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
		op := f.Operator(s)
		ceremony, err := open(op, ctx, request)
		if err != nil {
			return PrintOpenResult(a, ceremony, err) // treats operator.ErrUnchanged as a success
		}
		printExportInstructions(ctx, s, ceremony)
		waitsForFiles, _ := c.Flags().GetBool("wait")
		switch {
		case f.NoWait:
		case f.NeedsFiles && !waitsForFiles:
			ceremony, err = op.WaitFor(ctx, ceremony, api.CeremonyApproved)
			if err == nil && ceremony.State == api.CeremonyApproved {
				a.Infof("the ceremony is approved, and completes once its files are written or entered on the nodes")
			}
		default:
			ceremony, err = op.Wait(ctx, ceremony)
		}
		return PrintOpenResult(a, ceremony, err)
	})
}

// AwaitApproval waits until a ceremony that an earlier command opened is approved, and returns its new state. If
// approvals are missing, it first prints the command that the approvers must run.
func AwaitApproval(ctx context.Context, s *cli.Session, c api.Ceremony) (api.Ceremony, error) {
	if c.State == api.CeremonyOpen {
		s.App.Infof("approvals are missing: ask the approvers to run nodectl approve %s", c.ID)
	}
	return s.Operator().WaitFor(ctx, c, api.CeremonyApproved)
}

func ceremonyShow(a *cli.App) *cobra.Command {
	var savePath string
	c := &cobra.Command{
		Use: "show ID|FILE", Short: "show what a ceremony or a plan would change, and its progress",
		Args:    cobra.ExactArgs(1),
		Example: "  nodectl ceremony show 74415eeb\n  nodectl ceremony show 74415eeb --save request.bin",
		RunE: func(c *cobra.Command, args []string) error {
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				switch namesCeremony, err := isCeremony(ctx, s, args[0]); {
				case err != nil:
					return err
				case !namesCeremony && savePath != "":
					return usage.Errorf("--save can only be used with a ceremony ID")
				case !namesCeremony:
					return showPlan(ctx, s, args[0])
				}
				found, err := FindCeremony(ctx, s, args[0])
				if err != nil {
					return err
				}
				if a.Output == "json" && savePath == "" { // only the table and --save need a review
					return a.PrintResult(found, nil)
				}
				// A review describes the ceremony for its approvers. For a request to sign with a key, it can
				// include the input, that is, the bytes to be signed.
				review, err := s.Operator().Explain(ctx, found)
				if err != nil {
					return err
				}
				if savePath != "" {
					if err := saveInput(review, savePath); err != nil {
						return err
					}
				}
				if a.Output == "json" {
					return a.PrintResult(found, nil)
				}
				// Refusal is an error if the node returned an input that does not match the ceremony request.
				err = showReview(a, a.Out, review)
				return cmp.Or(err, review.Refusal)
			})
		},
	}
	c.Flags().StringVar(&savePath, "save", "",
		"save the data to be signed in `FILE`, after verifying its digest")
	return c
}

// FindCeremony fetches a ceremony from a node. It does not verify the response.
func FindCeremony(ctx context.Context, s *cli.Session, id string) (api.Ceremony, error) {
	var found api.Ceremony
	err := s.Call(ctx, api.CeremonyShow, api.CeremonyQuery{ID: id}, &found)
	return found, err
}

func ceremonyDeny(a *cli.App) *cobra.Command {
	var reason string
	c := &cobra.Command{
		Use: "deny ID|FILE", Short: "deny a ceremony, or cancel a plan", Args: cobra.ExactArgs(1),
		Long: `Shows a ceremony, and signs your denial. One denial normally cancels the ceremony.

There are two exceptions. A ceremony that removes an operator's key stays open as long
as enough other operators can still approve it. Likewise, an approver cannot cancel
their own removal from an approval rule as long as enough others can approve it. The
operator who requested such a ceremony can always cancel it by denying it.

Denying a plan cancels it, denies its open ceremonies and revokes its join tokens.
Completed steps are not undone, and an approved ceremony continues. Any operator can
cancel a plan. A client with the approver role cancels only its own participation.`,
		Example: `  nodectl ceremony deny 74415eeb --reason "not the file of the release"`,
		RunE: func(c *cobra.Command, args []string) error {
			if len(reason) > fsm.MaxReasonLen || !utf8.ValidString(reason) {
				return usage.Errorf("--reason must be valid UTF-8 of at most %d bytes", fsm.MaxReasonLen)
			}
			err := a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				switch namesCeremony, err := isCeremony(ctx, s, args[0]); {
				case err != nil:
					return err
				case namesCeremony:
					return deny(ctx, s, args[0], reason)
				}
				return cancelPlan(ctx, s, args[0], reason)
			})
			// No cluster file exists before the first step of the plan that sets up a new cluster.
			if _, statErr := os.Stat(a.ClusterPath()); errors.Is(err, fs.ErrNotExist) && statErr != nil {
				return cli.WithHint("specify the cluster file with --cluster; "+abandonSetupHint, statErr)
			}
			return err
		},
	}
	c.Flags().StringVar(&reason, "reason", "", "`TEXT` for the requester, and for the audit log")
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not prompt for confirmation")
	return c
}
