package clustercmd

import (
	"context"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/escrowfile"
)

const replaceHelp = `Replaces a member in one plan, which each approver reviews once. The old member is
removed, the new machine joins, its device is provisioned, the shares are replaced, and a
backup is written. The old member stays until the plan has its approvals, and if it still
responds, until the shares are replaced. NODE is the old member's full name or ID.

First run nodectl node setup --cluster FILE on the new machine, and pass the code that it
prints to --with. If this command is interrupted, run it again to resume.

The review shows which protections the plan weakens. The plan is refused if a key would
lose its last working device, unless you pass --accept-loss.

With --stolen, the member is removed immediately, before any approval, and the plan also
replaces the DKEK. A new machine is optional. If the DKEK has an escrow or share files,
specify the people for a new escrow with their files from nodectl person new, or with
--person. Finally, the command lists the exposed tokens and keys, which you must replace
yourself.

When you no longer need any backup from before the theft, run the command with --stolen
--retire. This second plan erases the shares of the former DKEK.

To add or remove nodes, or to replace several, use nodectl cluster change.
See docs/repair/repair-node.md and docs/repair/stolen.md.`

type replaceOptions struct {
	operator.Replacement
	plan  approvecmd.PlanFlags
	rekey rekeyFlags
}

// ReplaceCommand returns nodectl node replace.
func ReplaceCommand(a *cli.App) *cobra.Command {
	var o replaceOptions
	c := &cobra.Command{
		Use: "replace NODE [FILE.person...]", Short: "replace a dead or stolen member", Long: replaceHelp,
		Args: cobra.MinimumNArgs(1),
		Example: `  nodectl node replace b --with CODE --reason "host destroyed"
  nodectl node replace b --stolen --with CODE alice.person bob.person carol.person
  nodectl node replace b --stolen --retire`,
		RunE: func(c *cobra.Command, args []string) error {
			if err := o.parseArgs(c.Context(), a, args); err != nil {
				return err
			}
			return a.WithSession(c, o.run)
		},
	}
	f := c.Flags()
	f.StringVar(&o.With, "with", "", "the new `NODE`: its code, or its name if it has already joined")
	f.BoolVar(&o.Stolen, "stolen", false, "remove the member at once, and replace the DKEK too")
	f.BoolVar(&o.AcceptLoss, "accept-loss", false,
		"continue even if the member has the last working device or the last copy of a key")
	f.BoolVar(&o.Retire, "retire", false, "with --stolen, erase the shares of the former DKEK")
	o.rekey.register(c)
	o.plan.Register(a, c)
	cli.AddNotLostFlag(c, &o.NotLost)
	o.plan.RegisterFileFlags(c)
	return c
}

// parseArgs validates the command line, reads the files that it names, and completes o.Replacement.
func (o *replaceOptions) parseArgs(ctx context.Context, a *cli.App, args []string) (err error) {
	o.Node, o.Reason, o.Expires = args[0], o.plan.Reason, o.plan.Expires
	o.Hosts, o.EscrowThreshold = o.rekey.hosts, o.rekey.threshold
	o.AcceptOutage, o.NoCompare = o.rekey.acceptOutage, o.rekey.noCompare
	if err := validateNodeCodes("--with", o.With); err != nil {
		return err
	}
	hasRekeyArgs := len(args) > 1 || len(o.rekey.people) > 0 || o.Hosts != api.RekeyHosts{}
	// If --with has no value, it consumes the next flag, whose own value then looks like a .person file.
	withConsumedFlag := strings.HasPrefix(o.With, "--") && len(args) > 1
	switch {
	case !o.Stolen && !withConsumedFlag && (o.Retire || hasRekeyArgs):
		return usage.Errorf("--retire, --writer, --checker, --person and .person files require --stolen")
	case !o.Stolen && (o.With == "" || withConsumedFlag):
		return usage.Errorf("--with is required: pass the code that nodectl node setup printed on the new machine")
	}
	if o.NoCompare && !o.Retire { // the plan would be refused only after the removal
		return usage.Errorf("--no-compare requires --retire")
	}
	o.Escrow, err = o.rekey.readPeople(ctx, a, args[1:])
	return err
}

// run drafts the plan, follows it to completion, and prints the remaining manual steps. A dry run only prints the
// plan.
func (o *replaceOptions) run(ctx context.Context, s *cli.Session) error {
	op := s.Operator()
	// Remove a stolen member first, so that the thief is locked out while the plan awaits approvals.
	if o.Stolen && !o.Retire && !o.plan.DryRun {
		if err := op.RemoveStolen(ctx, o.Replacement); err != nil {
			return err
		}
	}

	p, err := op.PlanReplacement(ctx, o.Replacement)
	if err != nil {
		return err
	}
	if err := o.plan.Follow(ctx, s.App, op, p); err != nil || o.plan.DryRun {
		return err
	}

	r := replaceResult{PlanReview: approvecmd.NewPlanReview(p)}
	if err := o.collectNextSteps(ctx, s, &r); err != nil {
		return cli.WithHint(repeatHint, err)
	}
	return s.App.PrintResult(r, r.write)
}

const repeatHint = "the plan is done; run the same command again to list the remaining manual steps"

// maxListedNames limits how many exposed keys or clients the result names in one list.
const maxListedNames = 100

// replaceResult is the output of "nodectl node replace".
type replaceResult struct {
	approvecmd.PlanReview
	// Exposed names up to maxListedNames keys of which the thief has a version. ExposedVersions counts the exposed
	// versions of all keys.
	Exposed         []string `json:"exposed_keys,omitempty"`
	ExposedVersions int      `json:"exposed_versions"`
	// Sharing is the hash that identifies the newest escrow. It is set only after a theft.
	Sharing string `json:"escrow_sharing,omitempty"`
	// Next lists the remaining manual steps.
	Next []string `json:"next,omitempty"`
}

// collectNextSteps adds the remaining manual steps to r. After a theft, it also adds the exposed keys and the hash
// of the newest escrow.
func (o *replaceOptions) collectNextSteps(ctx context.Context, s *cli.Session, r *replaceResult) error {
	status, err := s.ClusterStatus(ctx)
	if err != nil {
		return err
	}
	if o.Stolen {
		return o.describeTheft(ctx, s, status, r)
	}
	// The replaced member's device still contains the DKEK, so an operator has to retire that device.
	for _, device := range status.DKEK.FormerDevices {
		awaitsRetirement := device.Open > 0
		if awaitsRetirement && (device.Name == o.Node || device.Node == o.Node) { // o.Node is a name or an ID
			r.Next = describe.FormerDevices(ctx, s.Client, api.Endpoint{ID: device.Node, Name: device.Name})
		}
	}
	return nil
}

// describeTheft completes r for a stolen member, and prints how to check the new escrow files. The thief is assumed to
// have every key version that predates the current DKEK. The API marks such versions as Older.
func (o *replaceOptions) describeTheft(ctx context.Context, s *cli.Session, status api.Status, r *replaceResult) error {
	clients, err := s.ClientList(ctx)
	if err != nil {
		return err
	}
	incident := theft{node: o.Node, dkek: status.DKEK, clients: clients.Clients}
	for key, err := range s.Keys(ctx, api.KeyListQuery{Older: true, Limit: maxListedNames}) {
		if err != nil {
			return err
		}
		incident.exposedKeys = append(incident.exposedKeys, key)
		r.Exposed = append(r.Exposed, key.Name)
		if len(incident.exposedKeys) == maxListedNames {
			break
		}
	}

	r.ExposedVersions, r.Next = status.Keys.Older, incident.nextSteps()
	if o.Retire {
		r.Next = append(r.Next, escrowfile.RetirementAdvice(o.plan.Options.Folder, status.DKEK, status.Offsite)...)
	}
	r.Sharing = fetchEscrowHash(ctx, s, status.DKEK)
	if r.Sharing != "" {
		s.App.Infof("run nodectl dkek check on every new escrow file: it must show the sharing %s", r.Sharing)
	}
	return nil
}

func (r replaceResult) write(w io.Writer) {
	if r.Exposed != nil {
		cli.Row(w, "the thief still has", words.Count(r.ExposedVersions, "key version")+": "+joinNames(r.Exposed))
	}
	for _, text := range r.Next {
		cli.Row(w, "next", text)
	}
}
