package dkekcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/ceremonycmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

func dkekRekey(a *cli.App) *cobra.Command {
	var rekey operator.Rekey
	var ceremonyFlags ceremonycmd.CeremonyFlags
	var check bool
	c := &cobra.Command{
		Use: "rekey [--check | --before FILE]", Short: "replace the DKEK, or resume its replacement",
		Args: cobra.NoArgs,
		Long: `Replaces the DKEK, after a theft or on schedule. The keys themselves do not change. The
command runs the remaining steps in order, and you can interrupt it and run it again at
any time. Each ceremony must be approved separately.

nodectl cluster change --rekey does the same after one review, and creates a new escrow.

  1. deal    the holders generate a new DKEK. This cannot be undone
  2. rewrap  two hosts wrap every key under it. They see both DKEKs and every key
  3. refill  the devices are reprovisioned: software devices together, others one by one
  4. drop    the leader deletes the copies that are wrapped under the former DKEK
  5. retire  much later, you run nodectl dkek reshare --retire

To start, pass --before FILE. The command writes a backup to FILE, which step 5
requires. No key can be created from the end of step 1 until enough devices have the new
DKEK. Step 3 erases each card or token, which requires its SO-PIN (so-pin-source, or
device enter so-pin). Other devices serve its keys meanwhile. If none can, you must pass
--accept-outage.

Anyone with the former DKEK and an old backup or disk can still decrypt the keys in it.
After a theft, rotate the keys that nodectl key list --older shows. See
docs/tasks/rekey.md.`,
		Example: `  nodectl dkek rekey --check
  nodectl dkek rekey --before before.backup --reason "a card was stolen"
  nodectl dkek rekey --writer node-1 --checker node-2`,
		RunE: func(c *cobra.Command, _ []string) error {
			if err := ceremonyFlags.Validate(); err != nil {
				return err
			}
			rekey.Terms = ceremonyFlags.Terms()
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				if check {
					return showRekeyCheck(ctx, s, rekey)
				}
				state, err := runOrStep(ctx, s, ceremonyFlags, rekey)
				if err != nil {
					return err
				}
				// Waiting describes work that the nodes must finish before provisioning can continue.
				if state.Step == api.RekeyRefill && state.Waiting != "" {
					return cli.WithHint("run this again later to resume the rekey", errors.New(state.Waiting))
				}
				status, err := rekeyStatus(ctx, s)
				if err != nil {
					return err
				}
				return a.PrintResult(status, func(w io.Writer) { showRekey(w, status) })
			})
		},
	}
	c.Flags().BoolVar(&check, "check", false, "report what would block a rekey, changing only scratch devices")
	c.Flags().StringVar(&rekey.Before, "before", "", "begin a rekey, and first write a backup to this `FILE`")
	c.Flags().StringVar(&rekey.Hosts.Writer, "writer", "",
		"`NODE` whose host rewraps the keys; by default one with a software device")
	c.Flags().StringVar(&rekey.Hosts.Checker, "checker", "",
		"`NODE` whose host verifies the rewrapped keys; by default one with a software device")
	cli.RejectEmpty(c, "writer", "checker")
	c.Flags().BoolVar(&rekey.WithoutEscrow, "without-escrow", false,
		"reprovision the devices even if escrow or share files exist only for the former DKEK")
	c.Flags().BoolVar(&rekey.AcceptOutage, "accept-outage", false,
		"erase a card or token even if no other device serves its keys meanwhile")
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not prompt for confirmation")
	ceremonyFlags.Register(c)
	cli.AddNotLostFlag(c, &ceremonyFlags.NotLost)
	return c
}

// runOrStep runs a procedure, a resumable sequence of ceremonies such as a rekey, to completion. If the user chose not
// to wait, it performs only the next step.
func runOrStep(
	ctx context.Context, s *cli.Session, f ceremonycmd.CeremonyFlags, p operator.Procedure,
) (operator.State, error) {
	if !f.NoWait {
		return f.Operator(s).Run(ctx, p)
	}
	state, err := f.Operator(s).Step(ctx, p)
	for _, c := range state.Ceremonies {
		if err == nil && c.State == api.CeremonyOpen {
			s.App.ReportUnapproved(c.ID)
		}
	}
	return state, err
}

// rekeyStatus returns the progress of the latest rekey, or a placeholder if there has been none.
func rekeyStatus(ctx context.Context, s *cli.Session) (*api.Rekey, error) {
	var st api.Status
	err := s.CallNoProgress(ctx, api.ClusterStatus, nil, &st)
	return cmp.Or(st.DKEK.Rekey, &api.Rekey{Step: api.RekeyDone, Todo: "the DKEK was never replaced"}), err
}

// showRekeyCheck implements --check. It lists the obstacles to a rekey, and returns an error if there are any.
func showRekeyCheck(ctx context.Context, s *cli.Session, r operator.Rekey) error {
	status, err := rekeyStatus(ctx, s)
	if err != nil {
		return err
	}
	result, err := s.Operator().CheckRekey(ctx, operator.ClusterChange{
		Hosts: r.Hosts, AcceptOutage: r.AcceptOutage, NotLost: r.Terms.NotLost,
	})
	if err != nil {
		return err
	}
	for _, warning := range result.Warnings {
		isEscrowDue := result.WarningCauses[warning] == api.CauseEscrowDue
		canUsePlan := result.Checker != "" && result.Checker != result.Writer // a plan requires two members
		if isEscrowDue && canUsePlan && status.Step == api.RekeyDone {        // no escrow can exist before the rekey
			s.App.Infof("note: the new DKEK will need an escrow, which nodectl cluster change --rekey creates")
		} else {
			s.App.Infof("warning: %s", warning)
		}
	}
	printErr := s.App.PrintResult(result, func(w io.Writer) {
		if status.Step != api.RekeyDone {
			showRekey(w, status)
		}
		if result.Writer != "" {
			cli.Row(w, "keys are rewrapped by", describe.RekeyHosts(result.RekeyHosts))
		}
		for _, obstacle := range result.Obstacles {
			cli.Row(w, "obstacle", obstacle)
		}
		if len(result.Obstacles) == 0 {
			cli.Row(w, "obstacles", "none")
		}
	})
	if len(result.Obstacles) > 0 {
		return cli.WithHint("fix the listed problems, then run nodectl dkek rekey --check again",
			fmt.Errorf("%s the rekey", words.Count(len(result.Obstacles), "problem blocks", "problems block")))
	}
	return printErr
}

// showRekey prints the progress of a rekey. It prints nothing if r is nil.
func showRekey(w io.Writer, r *api.Rekey) {
	switch {
	case r == nil:
		return
	case r.Number > 0: // the number of the next step
		cli.Row(w, "rekey", fmt.Sprintf("step %d of 5 is due: %s", r.Number, r.Step))
	case r.ReplacedAt != nil:
		cli.Row(w, "rekey", "done")
	default:
		cli.Row(w, "rekey", "none")
		return
	}
	if r.ReplacedAt != nil {
		former := fmt.Sprintf("KCV %s, replaced %s", r.FormerKCV, words.Time(*r.ReplacedAt))
		if r.FormerThreshold > 0 {
			former += fmt.Sprintf(", any %d of %s", r.FormerThreshold, strings.Join(r.FormerHolders, ", "))
		}
		cli.Row(w, "  former DKEK", former)
	}
	if r.NotRewrapped > 0 {
		cli.Row(w, "  not rewrapped", words.Count(r.NotRewrapped, "key version"))
	}
	if len(r.NotRefilled) > 0 {
		cli.Row(w, "  not refilled", strings.Join(r.NotRefilled, ", "))
	}
	cli.Row(w, "  now", r.Todo)
}
