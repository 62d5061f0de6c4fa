package keycmd

import (
	"context"
	"io"
	"path/filepath"
	"slices"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/caller/backupfile"
	"github.com/keycustodian/keycustodian/internal/caller/escrowfile"
	"github.com/keycustodian/keycustodian/internal/caller/userfile"
	"github.com/keycustodian/keycustodian/internal/cluster/missing"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// selectBackup returns the backup from which to import the named keys, or all keys. path may be a directory.
//
// The keys usually come from a cluster that was lost, so another cluster's backups are preferred. After a recovery or
// restore, however, people pass the directory to learn what was missed. It may still have the backups from before a
// rebuild, with keys that were left out on purpose.
func selectBackup(ctx context.Context, a *cli.App, path string, names []string) (string, error) {
	if !userfile.IsDir(path) {
		return path, nil
	}
	var status api.Status // the cluster file may not have been refreshed since the repair
	if err := a.Call(ctx, api.ClusterStatus, nil, &status); err != nil {
		return "", err
	}
	wantsOwn := status.Cluster.Incarnation > 1 && len(names) == 0
	hasPredecessor := len(status.RebuiltFrom) > 0
	if wantsOwn && hasPredecessor {
		// A cluster that a restore has started has a high incarnation even if it was never repaired.
		var last api.Audit
		query := api.AuditQuery{Kind: "cluster.init,cluster.restore,cluster.recover", Newest: true, Limit: 1}
		if err := a.Call(ctx, api.AuditList, query, &last); err != nil {
			return "", err
		}
		wantsOwn = len(last.Records) == 0 || last.Records[0].Action != "cluster.init"
	}
	match := func(f backupfile.File) bool {
		id := f.Cluster.String()
		isSuperseded := slices.Index(status.RebuiltFrom, id) > 0 // the direct predecessor is listed first
		return (id == status.Cluster.ID) == wantsOwn && !isSuperseded
	}
	return backupfile.SelectNewest(ctx, a, path, backupfile.Query{
		Match: match, MustMatch: wantsOwn && hasPredecessor, Cluster: status.Cluster.ID, SkipUnfinished: true,
	})
}

// reportMissing warns of what the cluster is still missing according to the backup at path and the others in its
// directory. It returns the commands that repeat those changes. If it cannot compare, it only warns. selected lists the
// keys that the user chose to import from path, and is empty for all.
func reportMissing(ctx context.Context, s *cli.Session, path string, selected []string) (commands []string) {
	done := s.App.StartProgress("comparing the cluster with the backups")
	report, err := findMissing(ctx, s, path)
	done()
	if err != nil {
		s.App.Infof("warning: cannot check whether the backups have other keys or revocations that the cluster "+
			"is missing: %s", api.Plain(err.Error()))
	}
	report = slices.DeleteFunc(report, func(d missing.Difference) bool {
		mayBeUnwanted := len(selected) > 0 && d.Kind == missing.KeyVersions && d.Source == path
		return mayBeUnwanted || d.Kind == missing.Outdated
	})
	for _, text := range report.Texts() {
		s.App.Infof("warning: %s", text)
	}
	return report.Commands()
}

// findMissing downloads the cluster's state, without storing it, and compares it with the backups.
func findMissing(ctx context.Context, s *cli.Session, path string) (missing.Report, error) {
	status, err := s.Client.ClusterStatus(ctx)
	if err != nil {
		return nil, err
	}
	var state missing.State
	err = s.Client.ClusterBackup(client.WithBackupConfirmation(ctx), func(backup io.Reader) (err error) {
		state, err = missing.ReadState("the cluster", backup)
		return err
	})
	if err != nil {
		return nil, err
	}
	quarantined := s.ListQuarantinedVersions(ctx, status)
	state.IsQuarantined = func(version string) bool { return len(quarantined.Copies(version)) > 0 }
	return missing.Find(ctx, state, missing.Evidence{
		Backups:    []string{path},
		BackupDirs: []string{filepath.Dir(path)},
		Escrows:    escrowfile.Evidence(status.Cluster.ID, filepath.Dir(s.App.ClusterPath())),
	}), nil
}
