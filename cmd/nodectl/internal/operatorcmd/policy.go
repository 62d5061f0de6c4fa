package operatorcmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

func operatorPolicy(a *cli.App) *cobra.Command {
	var approvals int
	var dualControl, endRebuild, requireAudit bool
	var requested api.Policy
	var staleFor, deleteAfter time.Duration
	var f approvecmd.CeremonyFlags
	c := &cobra.Command{
		Use:   "policy",
		Short: "show the policy, or open a ceremony that changes it",
		Long: `Without flags, this command shows the cluster's policy, which applies to keys and DKEK
shares that have no settings of their own. With flags, it opens a ceremony that changes
the specified settings and leaves the others unchanged.

With --dual-control, these actions need as many operators' approvals as a ceremony:
adding a client or extending its permissions, creating a join token, an operator's
deletion of a key, shortening a deletion's waiting period, relaxing a limit, wiping a
device, and deleting a quarantined object. Turning it on revokes all join tokens, and
gives pending deletions the policy's full waiting period.

With --require-audit, a node without a required audit sink refuses key operations and
changes. Every member must have such a sink when you turn it on. Turning it off needs no
working sink, provided that the ceremony changes nothing else.`,
		Example: `  nodectl operator policy
  nodectl operator policy --copies 2 --reason "two devices before a key counts"
  nodectl operator policy --legacy rsa-1024 --delete-after 30d
  nodectl operator policy --approvals 2
  nodectl operator policy --dual-control
  nodectl operator policy --require-audit`,
		Args: cobra.NoArgs,
	}
	flags := c.Flags()
	flags.IntVar(&approvals, "approvals", 0, "new `NUMBER` of approvals that a ceremony needs; 0 means no change")
	flags.IntVar(&requested.Copies, "copies", 0,
		"`NUMBER` of devices that must hold a new key before it is acknowledged; initially 1")
	cli.SecondsVar(flags, &staleFor, "stale-for", 0,
		"`DURATION` for which a node without a quorum still serves key operations; 0s disables this; initially 1h")
	cli.RetentionVar(flags, &deleteAfter, "delete-after",
		"`DURATION` after which a deleted key is destroyed, unless key delete overrides it; initially 7d")
	flags.IntVar(&requested.Threshold, "threshold", 0,
		"minimum `NUMBER` of shares needed to reconstruct the DKEK, for future sets of shares; 0 means a majority")
	flags.StringSliceVar(&requested.Legacy, "legacy", nil,
		"legacy key `TYPES` to allow: rsa-1024, ecdsa-p192; \"\" allows none")
	flags.BoolVar(&dualControl, "dual-control", false,
		"require operators' approvals to grant access or destroy data; --dual-control=false turns it off")
	flags.BoolVar(&requireAudit, "require-audit", false,
		"require every node to have a required audit sink; --require-audit=false turns it off")
	flags.BoolVar(&endRebuild, "end-rebuild", false,
		"end a rebuild that an earlier release has left unfinished, without comparing the keys with the backup")
	f.Register(c)
	f.RegisterIfChanged(c)
	c.RunE = func(c *cobra.Command, _ []string) error {
		// changes maps each flag to the edit that it makes. Only the edits of flags that were passed are applied.
		changes := map[string]func(*api.Policy){
			"copies":        func(p *api.Policy) { p.Copies = requested.Copies },
			"stale-for":     func(p *api.Policy) { p.StaleForSeconds = int64(staleFor / time.Second) },
			"delete-after":  func(p *api.Policy) { p.DeleteAfterSeconds = int64(deleteAfter / time.Second) },
			"threshold":     func(p *api.Policy) { p.Threshold = requested.Threshold },
			"dual-control":  func(p *api.Policy) { p.DualControl = &dualControl },
			"require-audit": func(p *api.Policy) { p.RequireAudit = &requireAudit },
			"end-rebuild": func(p *api.Policy) {
				if endRebuild {
					p.Rebuilding = new(false)
					a.Infof("warning: this ends a rebuild without checking that the cluster's keys match the backup. " +
						"Keys may be missing, so keep the backup")
				}
			},
			"legacy": func(p *api.Policy) {
				p.Legacy = append([]string{}, requested.Legacy...)
				slices.Sort(p.Legacy)
				p.Legacy = slices.Compact(p.Legacy)
			},
		}
		for name := range changes {
			if !c.Flags().Changed(name) {
				delete(changes, name)
			}
		}
		if len(changes) == 0 && !c.Flags().Changed("approvals") {
			return a.WithSession(c, showPolicy)
		}
		request := api.GovernRequest{Approvals: approvals, CeremonyTerms: f.Terms()}
		return runGovernCeremony(a, c, request, f, func(p *api.Policy) {
			for _, change := range changes {
				change(p)
			}
		})
	}
	return c
}

func showPolicy(ctx context.Context, s *cli.Session) error {
	var p api.Policy
	if err := s.Call(ctx, api.PolicyShow, nil, &p); err != nil {
		return err
	}
	var set api.OperatorSet // stays empty for a user, who may read the policy but not the operators
	if s.App.Output != "json" {
		err := s.Call(ctx, api.OperatorList, nil, &set)
		if err != nil && !errors.Is(err, &api.Error{Code: api.CodeForbidden}) {
			return err
		}
	}
	dualControl := cli.YesNo(describe.HasDualControl(p))
	if describe.HasDualControl(p) && set.Approvals == 1 {
		dualControl += ", but one operator's approval is enough"
	}
	return s.App.PrintResult(p, func(w io.Writer) {
		if set.Approvals > 0 {
			cli.Row(w, "approvals", fmt.Sprintf("%d of %s", set.Approvals, words.Count(len(set.Operators), "operator")))
		}
		cli.Row(w, "copies", p.Copies)
		cli.Row(w, "stale for", describe.Seconds(p.StaleForSeconds))
		cli.Row(w, "deletion after", describe.Seconds(p.DeleteAfterSeconds))
		cli.Row(w, "threshold", describe.Threshold(p))
		cli.Row(w, "legacy types", describe.Legacy(p))
		cli.Row(w, "dual control", dualControl)
		if describe.RequiresAudit(p) {
			cli.Row(w, "auditing", "required")
		}
		if describe.IsRebuilding(p) {
			cli.Row(w, "rebuild", "unfinished")
		}
	})
}
