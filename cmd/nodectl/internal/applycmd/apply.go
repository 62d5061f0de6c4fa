package applycmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// applyCommand holds the flags and the input file of nodectl apply.
//
// A file may be outdated, or exported from another cluster, so three kinds of entry need special treatment:
//
//   - A key that awaits its import from a backup is skipped, because a new key would take its name permanently.
//   - A client with a foreign token, one that was created for another cluster and cannot work here, is skipped.
//   - A revived client, one whose credential was removed from the cluster, must be named with --revive.
type applyCommand struct {
	planFlags       approvecmd.PlanFlags
	onlyDiff, prune bool
	createKeys      bool
	skipNewKeys     bool
	revive          []string // the clients named with --revive
	path            string
	file            *File
}

// applyResult is the output with -o json.
type applyResult struct {
	Changes  []operator.PlanStep    `json:"changes"`
	Warnings []string               `json:"warnings,omitempty"`
	ToImport []string               `json:"to_import,omitempty"` // the names of the skipped keys
	Plan     *approvecmd.PlanReview `json:"plan,omitempty"`

	ForeignTokens []string `json:"foreign_tokens,omitempty"` // the names of the skipped clients
	rebuilding    bool
}

// ApplyCommand returns the command "nodectl apply".
func ApplyCommand(a *cli.App) *cobra.Command {
	var x applyCommand
	c := &cobra.Command{
		Use: "apply FILE", Short: "make the policy, clients, keys and rules match a file",
		Args: cobra.ExactArgs(1),
		Long: `Compares the cluster with a YAML or JSON file (- for stdin), and applies the
differences as one plan, which each approver reviews once. If the command is
interrupted, run it again. docs/tasks/apply.md describes the file format.

Anything that the file omits is left unchanged, except that --prune removes
unlisted clients. The command never deletes, disables or replaces a key.

If the DKEK was imported, it skips keys that have yet to be imported, and exits with
code 7. It rejects a file that would add a removed client again, unless you pass
that client's name to --revive.`,
		Example: `  nodectl apply custodian.yaml --diff
  nodectl apply custodian.yaml --reason "new billing service"
  nodectl apply custodian.yaml --prune`,
	}
	c.RunE = func(c *cobra.Command, args []string) (err error) {
		if x.onlyDiff && (x.planFlags.DryRun || c.Flags().Changed("plan-out")) {
			return usage.Errorf("--diff creates no plan, so it cannot be combined with --dry-run or --plan-out")
		}
		if x.createKeys && x.skipNewKeys {
			return usage.Errorf("--create-keys cannot be combined with --skip-new-keys")
		}
		x.path = args[0]
		if x.file, err = Load(c.Context(), a, x.path); err != nil {
			return err
		}
		if x.prune && x.file.Clients == nil {
			return usage.Errorf("--prune requires a clients section in the file; " +
				"to remove all clients, write clients: {}")
		}
		return a.WithSession(c, x.run)
	}
	c.Flags().BoolVar(&x.onlyDiff, "diff", false, "only show the differences, and exit with code 7 if there are any")
	c.Flags().BoolVar(&x.prune, "prune", false, "also remove clients that are not listed in the file")
	c.Flags().BoolVar(&x.createKeys, "create-keys", false,
		"create missing keys even if they appear to be awaiting import from a backup")
	c.Flags().BoolVar(&x.skipNewKeys, "skip-new-keys", false,
		"do not create missing keys, so that they can be imported later")
	c.Flags().StringSliceVar(&x.revive, "revive", nil, "give the removed client `NAME` its access back; repeatable")
	x.planFlags.Register(a, c)
	return c
}

// run compares the cluster with the file and prints the warnings. It then either prints the differences (--diff) or
// turns them into a plan, a list of steps that each approver reviews once, and executes that plan.
func (x *applyCommand) run(ctx context.Context, s *cli.Session) error {
	d, err := x.compare(ctx, s)
	if err != nil {
		return err
	}
	a := s.App
	// Without the list of removed clients, a revival would go unnoticed. --diff changes nothing, so it can continue.
	if err := d.findRevivals(ctx, s); err != nil && !x.onlyDiff {
		return err
	}
	result := applyResult{
		Changes: []operator.PlanStep{}, ToImport: d.toImport, ForeignTokens: d.foreignTokens,
		rebuilding: describe.IsRebuilding(d.policy),
	}
	for _, change := range d.changes {
		result.Changes = append(result.Changes, change.Explain())
	}
	printUnlisted(a, "clients are kept unless you pass --prune", d.unlistedClients)
	printUnlisted(a, "keys are kept", d.unlistedKeys)

	result.Warnings = x.warnings(d)
	for _, warning := range result.Warnings {
		a.Infof("warning: %s: %s", x.path, warning)
	}
	if x.onlyDiff {
		return result.printDiff(a)
	}
	return x.applyChanges(ctx, s, d, result)
}

// warnings returns the warnings about the file and its changes.
func (x *applyCommand) warnings(d *diff) []string {
	warnings := slices.Concat(x.file.unmatchedWarnings(d.cluster), x.file.issuerKeyWarnings, x.file.loginWarnings())
	if len(d.toImport) > 0 && x.skipNewKeys {
		warnings = append(warnings,
			"because of --skip-new-keys, these keys are not created: "+summariseNames(d.toImport))
	} else if len(d.toImport) > 0 {
		warnings = append(warnings, "the DKEK was imported, so these keys are expected to come "+
			"from a backup and are not created: "+summariseNames(d.toImport))
	}
	if len(d.foreignTokens) > 0 {
		warnings = append(warnings, foreignTokensText(d.foreignTokens))
	}
	if len(d.maybeForeignTokens) > 0 {
		warnings = append(warnings, "these clients' tokens may be for another cluster, in which case they will "+
			"not work here: "+summariseNames(d.maybeForeignTokens)+
			". If a token is rejected, generate a new one with nodectl client new --token")
	}
	if d.mayBlockImport {
		warnings = append(warnings, "a key import may be unfinished (the DKEK was imported, and no key has been "+
			"generated yet). Creating a key prevents importing one with the same name: if a backup has these keys, "+
			"add --skip-new-keys and finish the import first")
	}
	if x.onlyDiff { // PlanChanges reports changes that have no safe order, but --diff does not call it
		if err := operator.CheckOrder(d.changes); err != nil {
			warnings = append(warnings, err.Error()+"; apply these two changes one after the other")
		}
	}
	return warnings
}

// findOrDraftPlan returns the caller's unfinished plan for this command, or else a new plan for d.changes.
// fromOldRelease is true for a plan that release 0.5.0 or older began, which has a different intention.
func (x *applyCommand) findOrDraftPlan(
	ctx context.Context, op *operator.Operator, d *diff,
) (plan *operator.Plan, fromOldRelease bool, err error) {
	intention, err := x.planIntention(d, currentLayout)
	if err != nil {
		return nil, false, err
	}
	previousIntention, err := x.planIntention(d, previousLayout())
	if err != nil {
		return nil, false, err
	}

	plan, err = op.PlanChanges(ctx, intention, x.planFlags.Reason, x.planFlags.Expires, d.changes)
	isResumed := err == nil && plan.Approved
	hasFailed := err != nil && !errors.Is(err, operator.ErrUnchanged)
	if isResumed || hasFailed || previousIntention == intention {
		return plan, false, err
	}
	// Without changes, PlanChanges only looks for an unfinished plan.
	oldPlan, oldErr := op.PlanChanges(ctx, previousIntention, "", 0, nil)
	if errors.Is(oldErr, operator.ErrUnchanged) {
		return plan, false, err
	}
	return oldPlan, true, oldErr
}

// applyChanges creates or resumes the plan for d.changes, executes the plan, and prints result.
func (x *applyCommand) applyChanges(ctx context.Context, s *cli.Session, d *diff, result applyResult) error {
	a, op := s.App, s.Operator()
	plan, fromOldRelease, err := x.findOrDraftPlan(ctx, op, d)
	if errors.Is(err, operator.ErrUnchanged) {
		return result.printDiff(a)
	} else if errors.Is(err, operator.ErrInvalid) {
		return cli.WithHint("nothing was changed; if the plan is too large, split the file and apply each part", err)
	} else if err != nil {
		return err
	}

	resumed := plan.Approved // the caller approved this plan in a previous run
	// Only a new plan is checked for revivals. A plan renames a client by removing it and adding it again, so after
	// an interruption between those steps, the rename looks like a revival. The steps of a resumed plan refuse to
	// revive a client by themselves. Old releases had no such check, so their plans have yet to pass it.
	if !resumed || fromOldRelease {
		if err := x.checkRevivals(d); err != nil {
			return err
		}
	}
	// Follow prompts for approval and executes the plan. In a dry run, it only prints the plan.
	if err := x.planFlags.Follow(ctx, a, op, plan); err != nil || x.planFlags.DryRun {
		return err
	}
	if slices.ContainsFunc(d.changes, createsKey) {
		a.Infof("warning: the new keys may not be backed up yet: run nodectl cluster backup --out FILE")
	}
	if resumed { // the cluster may have changed since the plan was created
		if d, err = x.compare(ctx, s); err != nil {
			return err
		}
		if len(d.changes) > 0 {
			return cli.WithHint("run the same command again to apply the remaining differences",
				errors.New("the plan completed, but the cluster still differs from the file "+
					"because of other changes made in the meantime"))
		}
	}

	result.Plan = new(approvecmd.NewPlanReview(plan))
	if err := a.PrintResult(result, func(io.Writer) {}); err != nil { // the result has no text form
		return err
	}
	if result.skippedCount() > 0 {
		return result.reportDrift(a)
	}
	return nil
}

// skippedCount returns the number of keys and clients in the file that apply deliberately does not create.
func (r applyResult) skippedCount() int { return len(r.ToImport) + len(r.ForeignTokens) }

// reportDrift returns the error whose exit code means that the cluster differs from the file. If a rebuild or a key
// import is pending, it first prints how to continue.
func (r applyResult) reportDrift(a *cli.App) error {
	if r.rebuilding {
		a.Infof("%s", hints.For(cause.RebuildUnfinished))
	} else if len(r.ToImport) > 0 {
		a.Infof("%s missing: run nodectl key import-backup FILE, then apply the file again. "+
			"If some keys are not in any backup, add --create-keys to create them",
			words.Count(len(r.ToImport), "key is", "keys are"))
	}
	return &cli.ExitError{Code: api.ExitDrift}
}

// summariseNames joins up to ten names for use in a message.
func summariseNames(names []string) string {
	if len(names) > 10 {
		names = append(names[:10:10], "and more")
	}
	return strings.Join(names, ", ")
}

// printUnlisted prints a note about clients or keys that exist in the cluster but are not listed in the file.
func printUnlisted(a *cli.App, what string, names []string) {
	if len(names) > 0 {
		a.Infof("note: the file does not list %s; unlisted %s", summariseNames(names), what)
	}
}

// printDiff prints the changes without applying them. It returns an error if the cluster differs from the file.
func (r applyResult) printDiff(a *cli.App) error {
	if len(r.Changes)+r.skippedCount() == 0 {
		return a.ReportSuccess(r, "no changes: the cluster matches the file")
	}
	err := a.PrintResult(r, func(w io.Writer) {
		for _, change := range r.Changes {
			lines := slices.Clone(change.Details)
			for _, warning := range change.Warnings {
				lines = append(lines, "warning: "+warning)
			}
			if change.Final != "" {
				lines = append(lines, "FINAL: "+change.Final)
			}
			fmt.Fprintln(w, api.OneLine(change.Text))
			for _, line := range lines {
				fmt.Fprintln(w, "    "+api.OneLine(line))
			}
		}
	})
	if err != nil {
		return err
	}
	a.Infof("%s; nothing was changed", words.Count(len(r.Changes)+r.skippedCount(), "difference"))
	return r.reportDrift(a)
}

// compare reads the cluster's configuration and returns how it differs from the file.
//
// A node without a quorum may respond from stale state. compare then fails, because such state must neither be the
// basis of changes nor count as a match. The exception is when it finds changes that will only be displayed.
func (x *applyCommand) compare(ctx context.Context, s *cli.Session) (*diff, error) {
	const allKeys = "" // the prefix that every name has
	ctx, checkStaleReads := retry.TrackStaleReads(ctx)
	cluster, hasAllKeys, err := fetchCluster(ctx, s, allKeys, len(x.file.Keys)+maxUnlistedKeys)
	if err != nil {
		return nil, err
	}
	if !hasAllKeys {
		if err := x.fetchAffectedKeys(ctx, s, cluster); err != nil {
			return nil, err
		}
	}

	d := &diff{file: x.file, cluster: cluster, prune: x.prune}
	if d.status, err = s.ClusterStatus(ctx); err != nil {
		return nil, err
	}
	if s.Signer != nil {
		if d.caller, err = trust.SignerFingerprint(s.Signer); err != nil {
			return nil, err
		}
	}

	fileError := func(err error) error {
		return cli.WithHint("nothing was changed; see docs/tasks/apply.md", fmt.Errorf("%s: %w", x.path, err))
	}
	if err := x.file.checkCaseConflicts(cluster); err != nil {
		return nil, fileError(err)
	}
	if err := d.compute(); err != nil {
		if len(d.foreignTokens) > 0 { // the error may be that a key is restricted to these skipped clients
			s.App.Infof("warning: %s: %s", x.path, foreignTokensText(d.foreignTokens))
		}
		return nil, fileError(err)
	}

	if describe.IsRebuilding(d.policy) || x.skipNewKeys {
		d.skipNewKeys(func(api.KeyCreateRequest) bool { return true })
	} else if !x.createKeys && slices.ContainsFunc(d.changes, createsKey) {
		// An imported DKEK may mean that the operators have yet to import the keys of a backup.
		imported, err := hasImportedDKEK(ctx, s.Client, dkek.Origin(d.status.DKEK.Origin))
		if err != nil {
			return nil, err
		}
		if imported {
			d.skipKeysAwaitingImport()
		}
	}
	if len(d.changes) > 0 && (x.onlyDiff || x.planFlags.DryRun) { // fetchCluster has already warned about stale state
		return d, nil
	}
	return d, checkStaleReads()
}

// maxUnlistedKeys is how many more keys apply fetches than the file contains. If the cluster has even more keys,
// apply looks up the relevant ones individually.
const maxUnlistedKeys = 500

// fetchAffectedKeys adds the keys that the file can affect to cluster.Keys, which must hold a non-empty initial part
// of the cluster's sorted key list.
func (x *applyCommand) fetchAffectedKeys(ctx context.Context, s *cli.Session, cluster *Cluster) error {
	lastFetched := cluster.Keys[len(cluster.Keys)-1].Name
	for _, want := range x.file.Keys {
		if want.Name <= lastFetched {
			continue
		}
		if key, err := s.KeyShow(ctx, api.KeyQuery{Key: want.Name}); err == nil {
			cluster.Keys = append(cluster.Keys, key)
		} else if !errors.Is(err, &api.Error{Code: api.CodeNotFound}) {
			return err
		}
	}

	// One matching key is enough to show that a rule or limit matches something.
	for pattern := range x.file.unmatchedPatterns(cluster) {
		first, err := s.KeyList(ctx, api.KeyListQuery{Prefix: strings.TrimSuffix(pattern, "*"), Limit: 1})
		if err != nil {
			return err
		}
		cluster.Keys = append(cluster.Keys, first.Keys...)
	}

	// Removing a client can make the keys that are restricted to it unusable.
	for _, removed := range x.file.clientsToRemove(cluster.Clients, x.prune) {
		for key, err := range s.Keys(ctx, api.KeyListQuery{After: lastFetched, Client: removed.Fingerprint}) {
			if err != nil {
				return fmt.Errorf("cannot list the keys that are restricted to client %s: %w", removed.Name, err)
			}
			cluster.Keys = append(cluster.Keys, key)
		}
	}
	return nil
}
