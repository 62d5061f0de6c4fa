package replacecmd

import (
	"context"
	"io"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/plancmd"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/caller/escrowfile"
	"github.com/keycustodian/keycustodian/internal/cluster/causes"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

const changeHelp = `Changes the members, the shares or the DKEK in one plan, which each approver reviews once.
The flags can be combined, except for --retire. After an interruption, give the same
command again.

--add takes the code that nodectl node setup --cluster FILE prints on a new machine. The
node joins, and gets the keys and a share. --remove is refused if a key would lose its
last working device. See docs/tasks/members.md.

--escrow replaces lost shares from an escrow, and --at alone from share files. The plan
says when and where people enter them. See docs/repair/repair-shares.md.

--rekey replaces the DKEK, and gives the people of the .person files a new escrow. Once
its plan is done and has expired, or with another --reason, the same command begins
another rekey. --retire erases the shares of the former DKEK, and must come between two
rekeys. See docs/tasks/rekey.md.`

type changeOptions struct {
	operator.ClusterChange
	plan   plancmd.Flags
	source plancmd.SourceFlags
	rekey  rekeyFlags
}

// ChangeCommand returns nodectl cluster change.
func ChangeCommand(a *cli.App) *cobra.Command {
	var o changeOptions
	c := &cobra.Command{
		Use: "change [FILE.person...]", Short: "add or remove nodes, or replace lost shares or the DKEK",
		Long: changeHelp, Args: cobra.ArbitraryArgs,
		Example: `  nodectl cluster change --add CODE-D --add CODE-E
  nodectl cluster change --remove d --remove e
  nodectl cluster change --escrow alice.escrow
  nodectl cluster change --rekey alice.person bob.person dave.person
  nodectl cluster change --retire`,
		RunE: func(c *cobra.Command, args []string) error {
			if err := o.parseArgs(c.Context(), a, args); err != nil {
				return err
			}
			return a.WithSession(c, o.run)
		},
	}
	f := c.Flags()
	f.StringArrayVar(&o.Add, "add", nil, "a new `NODE`: its code, or its name if it has already joined; repeatable")
	f.StringArrayVar(&o.Remove, "remove", nil, "the whole name or ID of a `NODE` that leaves; repeatable")
	f.IntVar(&o.Threshold, "threshold", 0,
		"any `N` of the nodes can rebuild the DKEK; by default a majority, unless it was raised")
	f.BoolVar(&o.AcceptLoss, "accept-loss", false,
		"remove a member even if it has the last working device or the last copy of a key")
	f.BoolVar(&o.Rekey, "rekey", false, "replace the DKEK, with a new escrow for the named people")
	f.BoolVar(&o.Retire, "retire", false, "erase the shares of the former DKEK")
	o.rekey.register(c)
	o.source.Register(c)
	o.plan.Register(a, c)
	o.plan.RegisterFileFlags(c)
	return c
}

// parseArgs validates the command line, reads the files that it names, and completes o.ClusterChange.
func (o *changeOptions) parseArgs(ctx context.Context, a *cli.App, args []string) (err error) {
	o.Reason, o.Expires, o.Hosts, o.EscrowThreshold = o.plan.Reason, o.plan.Expires, o.rekey.hosts, o.rekey.threshold
	if err := validateNodeCodes("--add", o.Add...); err != nil {
		return err
	} else if len(args) > 0 && !o.Rekey {
		return cli.UsageErrorf("only --rekey takes arguments: repeat --add or --remove for each node")
	} else if o.Escrow, err = o.rekey.readPeople(ctx, a, args); err != nil {
		return err
	}
	o.DKEK, err = o.source.Read(ctx, a, &o.plan)
	return err
}

// changeResult is the output of "nodectl cluster change".
type changeResult struct {
	plancmd.Review
	KCV     string `json:"kcv"`                      // key check value of the DKEK
	Sharing string `json:"escrow_sharing,omitempty"` // see fetchEscrowHash
	// Next lists the remaining manual steps.
	Next []string `json:"next,omitempty"`
}

// run drafts the plan, follows it to completion, and prints the remaining manual steps. A dry run only prints the
// plan.
func (o *changeOptions) run(ctx context.Context, s *cli.Session) error {
	op := s.Operator()
	p, err := op.PlanClusterChange(ctx, o.ClusterChange)
	if err != nil {
		return err
	} else if err := o.plan.Follow(ctx, s.App, op, p); err != nil || o.plan.DryRun {
		return err
	}

	d, err := s.DKEKStatus(ctx)
	if err != nil {
		return cli.WithHint(repeatHint, err)
	}
	secondCluster := describe.IsSecondClusterRunning(ctx, s.Client)
	r := changeResult{Review: plancmd.NewReview(p), KCV: d.KCV, Next: o.nextSteps(d, secondCluster)}
	if st, _ := s.ClusterStatus(ctx); len(st.RebuiltFrom) > 0 && len(d.FormerDevices) > 0 {
		r.Next = append([]string{hints.BeforeWipingInherited}, r.Next...)
	}
	if o.Rekey {
		r.Sharing = fetchEscrowHash(ctx, s, d)
	}

	return s.App.PrintResult(r, func(w io.Writer) {
		cli.Row(w, "KCV", r.KCV)
		if r.Sharing != "" {
			cli.Row(w, "sharing", r.Sharing+": nodectl dkek check must show this for every new escrow file")
		}
		for _, text := range r.Next {
			cli.Row(w, "next", text)
		}
	})
}

// nextSteps returns the manual steps that remain after the change. secondCluster means that members which a
// recovery declared lost are still running. Their devices may hold the only copy of a key, and must not be wiped
// yet.
func (o *changeOptions) nextSteps(d api.DKEK, secondCluster bool) (next []string) {
	for _, f := range d.FormerDevices {
		// Skip devices that are already retired, have no member name, or were deliberately kept by their owner.
		if f.Open == 0 || f.Name == "" || f.Kept != "" {
			continue
		}
		if secondCluster {
			next = append(next, "the former device of "+f.Name+" still has the keys: "+hints.RescueFirst)
			continue
		}
		if hints.BeforeWiping(f.Kind, f.OnlyCopies) != "" {
			next = append(next, "the former device of "+f.Name+" still has the keys: "+
				hints.RetireOrKeep(f.Kind, f.Serial, f.OnlyCopies))
			continue
		}
		next = append(next, "wipe or destroy the former device of "+f.Name+", which still has the keys, and "+
			"record that: nodectl device retire "+f.Serial+" --wiped --reason TEXT")
	}

	if len(o.Remove) > 0 {
		next = append(next, "operators and approvers who took no part run nodectl cluster refresh")
	}
	if o.Retire {
		next = append(next, escrowfile.RetirementAdvice(o.plan.Options.Folder, d)...)
	} else if d.Rekey != nil && o.Rekey && d.Rekey.Step == api.RekeyRetire {
		next = append(next, retirementSteps("nodectl cluster change --retire")...)
	}
	return next
}

// fetchEscrowHash returns the hash that identifies the sharing of the newest escrow, against which people check
// their escrow files. It returns "" if there is no escrow or its ceremony cannot be fetched.
func fetchEscrowHash(ctx context.Context, s *cli.Session, d api.DKEK) string {
	if d.Escrow == nil {
		return ""
	}
	// Ignore the error, because the cluster prunes old ceremonies.
	ceremony, _ := s.CeremonyShow(ctx, api.CeremonyQuery{ID: d.Escrow.Ceremony})
	return causes.EscrowSharingHash(ceremony)
}
