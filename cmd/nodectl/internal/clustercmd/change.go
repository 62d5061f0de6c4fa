package clustercmd

import (
	"context"
	"errors"
	"io"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/causes"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/escrowfile"
)

const changeHelp = `Changes the members, the shares or the DKEK in one plan, which each approver reviews once.
The flags can be combined, but --retire only with --rekey. If the command is interrupted,
run it again to resume.

To add a node, run nodectl node setup --cluster FILE on the new machine, and pass the code
that it prints to --add. The node joins, and receives the keys and a share. --remove is
refused if a key would lose its last working device. See docs/tasks/members.md.

--reshare replaces the shares, for example if one is damaged or somebody may have read it.
The holders and a raised threshold stay the same, unless you pass --holder or --threshold.
So does the DKEK: if a device was stolen, you need --rekey.

If too few shares remain, pass --escrow to use escrow files, or only --at to use share
files. With --send-share, you and each approver send your escrow share from your own
machine. Otherwise the plan shows when and where to enter the files. See
docs/repair/repair-shares.md.

--rekey replaces the DKEK, and creates a new escrow for the people whose .person files you
specify. It also finishes an interrupted rekey, and with --dry-run it lists the obstacles.
Repeating the command starts another rekey if the previous plan is done and has expired,
or if --reason differs. --retire erases the shares of the former DKEK, and is required
before the next rekey. With a new --reason, it repeats the retirement for a node that
missed it. With --rekey, it follows as a second plan, which is approved separately. See
docs/tasks/rekey.md.`

type changeOptions struct {
	operator.ClusterChange
	plan   approvecmd.PlanFlags
	source approvecmd.SourceFlags
	rekey  rekeyFlags
}

// clusterChange returns nodectl cluster change.
func clusterChange(a *cli.App) *cobra.Command {
	var o changeOptions
	c := &cobra.Command{
		Use: "change [FILE.person...]", Short: "add or remove nodes, or replace the shares or the DKEK",
		Long: changeHelp, Args: cobra.ArbitraryArgs,
		Example: `  nodectl cluster change --add CODE-D --add CODE-E
  nodectl cluster change --remove d --remove e
  nodectl cluster change --reshare
  nodectl cluster change --escrow . --send-share
  nodectl cluster change --rekey alice.person bob.person dave.person
  nodectl cluster change --retire`,
		RunE: func(c *cobra.Command, args []string) error {
			if o.Rekey && o.Retire && c.Flags().Changed("plan-out") {
				return usage.Errorf("--plan-out cannot be used with both --rekey and --retire, " +
					"which are separate plans: run one command for each")
			}
			if err := o.parseArgs(c.Context(), a, args); err != nil {
				return err
			}
			return a.WithSession(c, o.run)
		},
	}
	f := c.Flags()
	f.StringArrayVar(&o.Add, "add", nil, "`NODE` to add: its code, or its name if it has already joined; repeatable")
	f.StringArrayVar(&o.Remove, "remove", nil, "full name or ID of a `NODE` to remove; repeatable")
	f.BoolVar(&o.Reshare, "reshare", false, "replace the shares of the DKEK with new ones")
	f.StringArrayVar(&o.Holders, "holder", nil,
		"full name or ID of each `NODE` that is to hold a share; by default the current holders and the added nodes")
	f.IntVar(&o.Threshold, "threshold", 0,
		"require `N` nodes to reconstruct the DKEK; by default a majority, unless the threshold was raised")
	f.BoolVar(&o.AcceptLoss, "accept-loss", false,
		"remove a member even if it has the last working device or the last copy of a key")
	f.BoolVar(&o.Rekey, "rekey", false, "replace the DKEK, with a new escrow for the named people")
	f.BoolVar(&o.Retire, "retire", false, "erase the shares of the former DKEK")
	o.rekey.register(c)
	o.source.Register(c)
	o.plan.Register(a, c)
	cli.AddNotLostFlag(c, &o.NotLost)
	o.plan.RegisterFileFlags(c)
	o.plan.RegisterSendShare(c, "with --escrow")
	return c
}

// parseArgs validates the command line, reads the files that it names, and completes o.ClusterChange.
func (o *changeOptions) parseArgs(ctx context.Context, a *cli.App, args []string) (err error) {
	o.Reason, o.Expires = o.plan.Reason, o.plan.Expires
	o.Hosts, o.EscrowThreshold = o.rekey.hosts, o.rekey.threshold
	o.AcceptOutage, o.NoCompare = o.rekey.acceptOutage, o.rekey.noCompare
	if err := validateNodeCodes("--add", o.Add...); err != nil {
		return err
	}
	if len(args) > 0 && !o.Rekey {
		return usage.Errorf("unexpected argument: for several nodes, repeat --add or --remove; " +
			".person files require --rekey")
	}
	if o.Escrow, err = o.rekey.readPeople(ctx, a, args); err != nil {
		return err
	}
	o.DKEK, err = o.source.Read(ctx, a, &o.plan)
	return err
}

// changeResult is the output of "nodectl cluster change".
type changeResult struct {
	approvecmd.PlanReview
	KCV     string `json:"kcv"`                      // key check value of the DKEK
	Sharing string `json:"escrow_sharing,omitempty"` // hash that identifies the new escrow after a rekey
	// Next lists the remaining manual steps.
	Next []string `json:"next,omitempty"`
}

func (r changeResult) writeNextSteps(w io.Writer) {
	if r.Sharing != "" {
		cli.Row(w, "sharing ID", r.Sharing+": nodectl dkek check must show this for every new escrow file")
	}
	for _, text := range r.Next {
		cli.Row(w, "next", text)
	}
}

// run drafts the plan, follows it to completion, and prints the remaining manual steps. A dry run only prints the
// plan.
func (o *changeOptions) run(ctx context.Context, s *cli.Session) error {
	op := s.Operator()
	// Other changes may resolve an obstacle, so a plan that includes them only warns of it.
	if changesMembers := len(o.Add)+len(o.Remove) > 0; o.plan.DryRun && o.Rekey && !changesMembers && o.DKEK == nil {
		if err := o.listRekeyObstacles(ctx, s, op); err != nil {
			return err
		}
	}
	var p *operator.Plan
	for _, change := range splitRetirement(o.ClusterChange) {
		var err error
		if p, err = op.PlanClusterChange(ctx, change); err != nil {
			return err
		}
		if err := o.plan.Follow(ctx, s.App, op, p); err != nil {
			return err
		}
		if o.plan.DryRun {
			if o.Rekey && o.Retire {
				s.App.Infof("note: --retire follows as a second plan, which is not shown: " +
					"it erases the shares of the former DKEK, and cannot be undone")
			}
			return nil
		}
	}

	dkek, err := s.DKEKStatus(ctx)
	if err != nil {
		return cli.WithHint(repeatHint, err)
	}
	status, _ := s.ClusterStatus(ctx) // only adds warnings, which are omitted if the status cannot be fetched
	result := changeResult{PlanReview: approvecmd.NewPlanReview(p), KCV: dkek.KCV}
	result.Next = o.nextSteps(dkek, status.Offsite, describe.KeepDevicesAdvice(ctx, s.Client))
	// If the cluster was rebuilt from a backup, the old cluster's devices may hold keys that are newer than the backup.
	// Warn of that before any advice to wipe a device.
	if len(status.RebuiltFrom) > 0 && len(dkek.FormerDevices) > 0 {
		result.Next = append([]string{hints.BeforeWipingInherited}, result.Next...)
	}
	if o.Rekey {
		result.Sharing = fetchEscrowHash(ctx, s, dkek)
	}

	return s.App.PrintResult(result, func(w io.Writer) {
		cli.Row(w, "KCV", result.KCV)
		result.writeNextSteps(w)
	})
}

// splitRetirement returns the changes to plan, in order. A retirement that follows a rekey is a plan of its own,
// because its approvers must first be able to check their new escrow files.
func splitRetirement(change operator.ClusterChange) []operator.ClusterChange {
	if !change.Rekey || !change.Retire {
		return []operator.ClusterChange{change}
	}
	retirement := operator.ClusterChange{
		Retire: true, NoCompare: change.NoCompare,
		Reason: change.Reason, NotLost: change.NotLost, Expires: change.Expires,
	}
	change.Retire, change.NoCompare = false, false
	return []operator.ClusterChange{change, retirement}
}

// listRekeyObstacles prints everything that blocks the rekey, and returns an error if there is anything.
func (o *changeOptions) listRekeyObstacles(ctx context.Context, s *cli.Session, op *operator.Operator) error {
	dkek, err := s.DKEKStatus(ctx)
	if err != nil || (dkek.Rekey != nil && dkek.Rekey.Step == api.RekeyRetire) {
		return err // the draft determines whether the request refers to the completed rekey
	}
	check, err := op.CheckRekey(ctx, o.ClusterChange)
	if err != nil || len(check.Obstacles) == 0 {
		return err // the draft prints the warnings
	}
	for _, warning := range check.Warnings {
		s.App.Infof("warning: %s", warning)
	}
	err = s.App.PrintResult(check, func(w io.Writer) {
		for _, obstacle := range check.Obstacles {
			cli.Row(w, "obstacle", obstacle)
		}
	})
	if err != nil {
		return err
	}
	return cli.WithHint("fix the listed problems, then run this command again",
		errors.New(words.Count(len(check.Obstacles), "problem blocks", "problems block")+" the rekey"))
}

// nextSteps returns the manual steps that remain after the change. The first steps concern former devices, which have
// left the cluster but still contain the keys.
//
// keepAdvice, unless it is empty, replaces the advice to wipe such a device. See [describe.KeepDevicesAdvice].
func (o *changeOptions) nextSteps(dkek api.DKEK, offsite *api.Offsite, keepAdvice string) (next []string) {
	for _, device := range dkek.FormerDevices {
		// Open is 1 until an operator retires the device by recording what became of it. Kept is the operator's
		// reason for leaving the device with its owner.
		retired, keptByOwner := device.Open == 0, device.Kept != ""
		if retired || keptByOwner || device.Name == "" { // the advice refers to a device by its member's name
			continue
		}
		wipingMayLoseData := hints.BeforeWiping(device.Kind, device.OnlyCopies) != ""
		switch {
		case keepAdvice != "":
			next = append(next, "the former device of "+device.Name+" still has the keys: "+keepAdvice)
		case wipingMayLoseData:
			next = append(next, "the former device of "+device.Name+" still has the keys: "+
				hints.RetireOrKeep(device.Kind, device.Serial, device.OnlyCopies))
		default:
			next = append(next, "wipe or destroy the former device of "+device.Name+", which still has the keys, and "+
				"then record that with nodectl device retire "+words.ShellQuote(device.Serial)+" --wiped --reason TEXT")
		}
	}

	if len(o.Remove) > 0 {
		next = append(next, "operators and approvers who did not take part must run nodectl cluster refresh")
	}
	formerDKEKAwaitsRetirement := dkek.Rekey != nil && dkek.Rekey.Step == api.RekeyRetire
	if o.Retire {
		next = append(next, escrowfile.RetirementAdvice(o.plan.Options.Folder, dkek, offsite)...)
	} else if o.Rekey && formerDKEKAwaitsRetirement {
		next = append(next, retirementSteps("nodectl cluster change --retire")...)
	}
	return next
}

// fetchEscrowHash returns the hash that identifies the sharing of the newest escrow, against which people check
// their escrow files. It returns "" if there is no escrow or its ceremony cannot be fetched.
func fetchEscrowHash(ctx context.Context, s *cli.Session, dkek api.DKEK) string {
	if dkek.Escrow == nil {
		return ""
	}
	// Ignore the error, because the cluster prunes old ceremonies.
	ceremony, _ := s.CeremonyShow(ctx, api.CeremonyQuery{ID: dkek.Escrow.Ceremony})
	return causes.EscrowSharingHash(ceremony)
}
