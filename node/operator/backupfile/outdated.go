package backupfile

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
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
