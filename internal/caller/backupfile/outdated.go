package backupfile

import (
	"context"
	"path/filepath"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// NewestCreatedAfter returns the newest signed backup of each cluster in dir, keyed by path. It omits a cluster
// unless that backup is intact and was created after the given time in Unix milliseconds.
func NewestCreatedAfter(
	ctx context.Context, progress ProgressFunc, dir string, after int64,
) map[string]*fsm.BackupSummary {
	found := map[string]*fsm.BackupSummary{}
	files, _ := listBackups(dir)
	files = slices.DeleteFunc(files, File.Unsigned) // they must not hide the newest signed backup
	for _, f := range slices.DeleteFunc(newestPerCluster(files), func(f File) bool { return f.Time <= after }) {
		if b, err := Verify(ctx, progress, f.Path, f.Path); err == nil {
			found[f.Path] = b
		}
	}
	return found
}

// OutdatedWarnings returns warnings if the backup b, which was read from path, is outdated according to the other
// backups in its directory or to the cluster file known, which may be nil.
func OutdatedWarnings(
	ctx context.Context, progress ProgressFunc, path string, b *fsm.BackupSummary, known *client.ClusterFile,
) []string {
	var warnings []string
	for name, other := range NewestCreatedAfter(ctx, progress, filepath.Dir(path), b.Time) {
		if other.Cluster == b.Cluster && ComparePositions(other.BackupStatement, b.BackupStatement) > 0 {
			warnings = append(warnings, path+" is outdated: "+name+" is a newer backup; "+
				"use that file unless you need the earlier state")
		} else if IsRebuiltFrom(other, b.Cluster) && !other.State.Rebuilding() {
			warnings = append(warnings, path+" is outdated: "+name+" is a backup of the rebuilt cluster; "+
				"use that file unless the rebuild was only a drill")
		}
	}
	if known != nil && known.Cluster.ID == b.Cluster.String() {
		// checks.Older shows a later change of the operators or the policy. The incarnation and the count of
		// membership changes show a later restore or change of the members.
		cluster, _ := b.State.Cluster()
		checks, _ := CheckOrigin(b, known)
		atBackup := api.Cluster{Incarnation: b.Incarnation, Changes: cluster.Changes}
		if checks.Older || atBackup.OlderThan(known.Cluster) {
			warnings = append(warnings, path+" is outdated: your cluster file shows a later restore, "+
				"or a later change of the members, the operators or the policy; use or create a newer backup")
		}
	}
	slices.Sort(warnings)
	return warnings
}
