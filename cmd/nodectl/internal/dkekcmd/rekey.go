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
	ceremonyFlags := ceremonycmd.CeremonyFlags{WaitsByDefault: true}
	var check bool
	c := &cobra.Command{
		Use: "rekey [--check | --before FILE]", Short: "replace the DKEK, or resume its replacement",
		Args: cobra.NoArgs,
		Long: `Replaces the DKEK, after a theft or on schedule. Every key stays as it is. The command
does the step that is due, then the next one. It can be stopped and run again at any
time. Each ceremony needs its approvals.

nodectl cluster change --rekey does the same after one review, and makes a new escrow.

  1. deal    the holders generate a new DKEK. This cannot be undone
  2. rewrap  two hosts wrap every key under it. They see both DKEKs and every key
  3. refill  each device gets it: software devices together, the others one by one
  4. drop    the leader deletes the copies that are wrapped under the former DKEK
  5. retire  much later, with nodectl dkek reshare --retire

No key can be made from the end of step 1 until enough devices have the new DKEK. To
begin, give --before FILE: the command writes a backup there, which step 5 needs. A
card or token is erased in step 3, and needs its SO-PIN (so-pin-source, or device
enter so-pin). Other devices serve its keys meanwhile. If none can, the nodes demand
--accept-outage.

Whoever has the former DKEK and an old backup or disk keeps the keys of that time: after
a theft, rotate the keys of nodectl key list --older. See docs/tasks/rekey.md.`,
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
					return cli.WithHint("run this again later", errors.New(state.Waiting))
				}
				status, err := rekeyStatus(ctx, s)
				if err != nil {
					return err
				}
				return a.PrintResult(status, func(w io.Writer) { showRekey(w, status) })
			})
		},
	}
	c.Flags().BoolVar(&check, "check", false, "only say what would block it; this changes nothing but scratch devices")
	c.Flags().StringVar(&rekey.Before, "before", "", "begin a rekey, and first write a backup to this `FILE`")
	c.Flags().StringVar(&rekey.Hosts.Writer, "writer", "",
		"`NODE` whose host rewraps the keys; by default one with a software device")
	c.Flags().StringVar(&rekey.Hosts.Checker, "checker", "",
		"`NODE` whose host verifies the rewrapped keys; by default one with a software device")
	c.Flags().BoolVar(&rekey.WithoutEscrow, "without-escrow", false,
		"provision the devices although only the former DKEK has an escrow or share files")
	c.Flags().BoolVar(&rekey.AcceptOutage, "accept-outage", false,
		"erase a card or token even if no other device serves its keys meanwhile")
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not ask")
	ceremonyFlags.Register(c)
	return c
}

// runOrStep runs a procedure, a resumable sequence of ceremonies such as a rekey, to completion. If the user chose not
// to wait, it performs only the next step.
func runOrStep(
	ctx context.Context, s *cli.Session, f ceremonycmd.CeremonyFlags, p operator.Procedure,
) (operator.State, error) {
	if f.ShouldWait() {
		return f.Operator(s).Run(ctx, p)
	}
	return f.Operator(s).Step(ctx, p)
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
	result, err := s.Operator().CheckRekey(ctx, r)
	if err != nil {
		return err
	}
	for _, warning := range result.Warnings {
		s.App.Infof("warning: %s", warning)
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
		return cli.WithHint("do what is listed, and check again",
			fmt.Errorf("%s the rekey", words.Count(len(result.Obstacles), "thing blocks", "things block")))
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
