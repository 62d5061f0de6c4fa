package clustercmd

import (
	"context"
	"path/filepath"
	"slices"

	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/backupdiff"
)

// A rollback or a repair can discard keys that the directory has already stored. This file reports them.

// maxLogged limits the findings of one comparison that are logged.
const maxLogged = 10

// A keyCheck is the result of comparing the newest backup with the older ones.
type keyCheck struct {
	newest   *storedBackup // the backup that was compared, or nil before the first comparison
	findings []backupdiff.Finding
}

// isKeyCheckDue reports whether the result of the last comparison may be outdated. A comparison reads several whole
// backups. If it found nothing, it is therefore repeated only in a new incarnation, or after the retention's interval.
func (d *backupDirectory) isKeyCheckDue() bool {
	last := d.keyCheck.newest
	switch {
	case d.newest == nil || d.newest == last:
		return false
	case d.newest.rebuilding: // the rebuild has yet to import keys
		return false
	case last == nil || len(d.keyCheck.findings) > 0 || d.pruner.Missing != "":
		return true
	}
	before, now := last.statement, d.newest.statement
	sameLog := now.Cluster == before.Cluster && now.Incarnation == before.Incarnation
	return !sameLog || d.newest.file.Time.Sub(last.file.Time).Abs() >= d.retention.Interval
}

// logMissingKeys logs the live key versions that older files have and the newest backup does not, unless it has
// already logged the same result.
func (d *backupDirectory) logMissingKeys(ctx context.Context, trusted client.ClusterFile) {
	if !d.isKeyCheckDue() {
		return
	}
	path := filepath.Join(d.path, d.newest.file.Name)
	b, _, err := verifyBackupFile(ctx, path, trusted)
	if err != nil {
		return // the next scan reports a damaged file
	}
	cluster, _ := b.State.Cluster()
	files, _ := backupdiff.List(d.path) // a scan reports the damaged files, and retains them
	files = backupdiff.OfClusters(files, append(slices.Clone(cluster.RebuiltFrom), cluster.ID)...)
	files = slices.DeleteFunc(files, func(f backupdiff.File) bool { return f.Path == path })
	findings, _ := backupdiff.VersionsOfFile(ctx, path).FindMissing(ctx, files, cluster.Proven.KCV)
	if ctx.Err() != nil {
		return
	}
	isUnchanged := slices.Equal(findings, d.keyCheck.findings)
	d.keyCheck = keyCheck{d.newest, findings}
	if isUnchanged {
		return
	}

	if len(findings) == 0 {
		d.log.Info("no more key versions were found that exist only in an older backup")
	}
	for _, f := range findings[:min(len(findings), maxLogged)] {
		d.log.Warn("an older backup has key versions that the cluster does not: keep that file, "+
			"and ask an operator to read docs/tasks/backups.md#missing-key-versions", "finding", f.Text)
	}
}
