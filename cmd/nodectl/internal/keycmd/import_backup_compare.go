package keycmd

import (
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/backupdiff"
	"github.com/keycustodian/keycustodian/node/operator/backupfile"
	"github.com/keycustodian/keycustodian/node/operator/keybackup"
)

// This file compares the imported backup, and then the cluster, with the other backups in the same directory.

// applyLaterRestrictions makes the import of backup, the file at path, respect what later backups in its directory have
// taken away from its keys. It fails if it cannot read a file that may be such a backup, because repeating the import
// would not restrict a version that is already in the cluster.
func applyLaterRestrictions(ctx context.Context, a *cli.App, backup *keybackup.File, path string) error {
	files, unreadable := listBackupsBeside(path)
	if len(files) < 2 && len(unreadable) == 0 {
		return nil
	}
	summary, err := backupfile.Verify(ctx, a.StartProgress, path, path)
	if err != nil {
		return err
	}
	later, damaged := backupdiff.LoadUncontained(ctx, summary, files)
	if err := ctx.Err(); err != nil {
		return err
	}
	if err := backupdiff.CheckUnreadable(summary.BackupStatement, files, append(unreadable, damaged...)); err != nil {
		return cli.WithHint("replace the file with a readable copy. If there is none, move it out of the directory, "+
			"run this command again, and check that each imported key should still be usable",
			fmt.Errorf("cannot read a file that may be a later backup, and may restrict the keys: %w", err))
	}
	if len(later) == 0 {
		return nil
	}
	whole, err := backupdiff.Load(ctx, path)
	if err != nil {
		return err
	}
	report, err := backup.Restrict(whole.View, viewsOf(later))
	if err != nil {
		return cli.WithHint("check the other backups with nodectl cluster backup inspect, and move a forged one away",
			fmt.Errorf("cannot apply the restrictions of the later backups next to %s: %w", path, err))
	}
	for _, text := range describeEffects(report, later, keyRestrictions) {
		a.Infof("note: a later change applies to any version that is imported: %s", text)
	}
	for _, text := range describeEffects(report, later, []fsm.MergeEffectKind{fsm.MergeRekeyDue}) {
		a.Infof("warning: the backup's DKEK was replaced later, perhaps because it was stolen (%s): "+
			"if this cluster has that DKEK, run nodectl cluster change --rekey", text)
	}
	return nil
}

// listBackupsBeside returns the backups in the directory of path, or none if path is not a regular file.
func listBackupsBeside(path string) (files []backupdiff.File, unreadable []error) {
	if info, err := os.Stat(path); err != nil || !info.Mode().IsRegular() {
		return nil, nil
	}
	return backupdiff.List(filepath.Dir(path))
}

// reportMissing warns of what the cluster is still missing according to the backup at path and the others in its
// directory. selected lists the keys that the user chose to import from path, and is empty for all.
func reportMissing(ctx context.Context, s *cli.Session, path string, selected []string) {
	done := s.App.StartProgress("comparing the cluster with the backups")
	warnings, err := compareWithBackups(ctx, s, filepath.Clean(path), selected)
	done()
	for _, text := range warnings {
		s.App.Infof("warning: %s", text)
	}
	if err != nil {
		s.App.Infof("warning: cannot check whether the backups have other keys or revocations that the cluster "+
			"is missing: %s", api.Plain(err.Error()))
	}
}

// compareWithBackups returns the warnings of reportMissing. After an error, they are incomplete.
func compareWithBackups(ctx context.Context, s *cli.Session, path string, selected []string) ([]string, error) {
	var versions backupdiff.Versions
	own, err := download(ctx, s, func(r io.Reader) (summary *fsm.BackupSummary, err error) {
		versions, summary, err = backupdiff.ReadVersions(r)
		return summary, err
	})
	if err != nil {
		return nil, err
	}
	cluster, _ := own.State.Cluster()
	files, unreadable := listBackupsBeside(path)
	related := slices.Concat([]dkek.ClusterID{cluster.ID}, cluster.RebuiltFrom)
	if i := slices.IndexFunc(files, func(f backupdiff.File) bool { return f.Path == path }); i >= 0 {
		related = append(related, files[i].Cluster)
	}
	files = backupdiff.OfClusters(files, related...)

	var warnings []string
	findings, damaged := versions.FindMissing(ctx, files, cluster.Proven.KCV)
	for _, err := range append(unreadable, damaged...) {
		warnings = append(warnings, fmt.Sprintf("a file may have keys or revocations that are missing: %v", err))
	}
	for _, finding := range findings {
		if mayBeUnwanted := len(selected) > 0 && finding.Path == path; !mayBeUnwanted {
			warnings = append(warnings, finding.Text)
		}
	}

	evidence, _ := backupdiff.LoadUncontained(ctx, own, files) // the same files are damaged
	if len(evidence) == 0 {
		return warnings, ctx.Err()
	}
	whole, err := download(ctx, s, fsm.ReadBackup)
	if err != nil {
		return warnings, err
	}
	_, report, err := fsm.Merge(whole.Machine.State(), viewsOf(evidence), fsm.MergeOptions{})
	if err != nil {
		return warnings, err
	}
	for _, text := range describeEffects(report, evidence, slices.Concat(revocations, keyRestrictions)) {
		warnings = append(warnings, "unless you reversed it on purpose, repeat a change that the cluster is missing: "+text)
	}
	return warnings, nil
}

// These are the effects of a merge that take access away.
var (
	keyRestrictions = []fsm.MergeEffectKind{
		fsm.MergeRuleChanged, fsm.MergeKeyRestricted, fsm.MergeKeyDisabled, fsm.MergeVersionDisabled,
		fsm.MergeVersionWeak,
	}
	revocations = []fsm.MergeEffectKind{
		fsm.MergeOperatorsChanged, fsm.MergeOperatorsForked, fsm.MergeMemberRemoved, fsm.MergeMemberRotated,
		fsm.MergeDeviceLost, fsm.MergeClientRemoved, fsm.MergeClientNarrowed, fsm.MergeVersionRevived,
		fsm.MergeRekeyDue, fsm.MergeCertificateRevoked,
	}
)

// describeEffects returns a line for each of the report's first effects of the given kinds, and counts the others.
func describeEffects(report *fsm.MergeReport, evidence []backupdiff.State, kinds []fsm.MergeEffectKind) []string {
	const maxPerKind = 100
	var lines []string
	counts := map[fsm.MergeEffectKind]int{}
	for _, e := range report.Effects {
		counts[e.Kind]++
		if !slices.Contains(kinds, e.Kind) || counts[e.Kind] > maxPerKind {
			continue
		}
		var line strings.Builder
		fmt.Fprintf(&line, "%s: %s", e.Kind, e.Subject())
		if e.Detail != "" {
			fmt.Fprintf(&line, " (%s)", e.Detail)
		}
		isSource := func(s backupdiff.State) bool { return s.View.Digest() == e.Source }
		if i := slices.IndexFunc(evidence, isSource); i >= 0 {
			fmt.Fprintf(&line, ", according to %s", evidence[i].Path)
		}
		lines = append(lines, line.String())
	}
	for _, kind := range kinds {
		if counts[kind] > maxPerKind {
			lines = append(lines, fmt.Sprintf("%s: %d more", kind, counts[kind]-maxPerKind))
		}
	}
	return lines
}

func viewsOf(states []backupdiff.State) (views []*fsm.View) {
	for _, s := range states {
		views = append(views, s.View)
	}
	return views
}
