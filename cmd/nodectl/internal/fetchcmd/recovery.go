package fetchcmd

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/caller/trust"
)

// followRecoveries fetches the cluster's signed recoveries after a failed download, and reports whether there are any.
// A recovery may have undone the operators in the cluster file or in the stored backups, and every later backup would
// then be discarded.
func (f *fetcher) followRecoveries(ctx context.Context) bool {
	file := f.trustedClusterFile()
	logf := func(format string, args ...any) { f.dir.log.Warn(fmt.Sprintf(format, args...)) }
	store := &trust.Store{Client: f.client, File: &file, Path: f.clusterPath, Infof: logf}
	f.dir.recoveries = store.Recoveries(ctx)
	if len(f.dir.recoveries) == 0 {
		return false
	}
	if file.Operators == nil {
		return true
	}
	_, err := store.FollowRecovery(ctx)
	if err == nil {
		err = f.reloadClusterFile()
	}
	if err != nil {
		f.dir.log.Warn("cannot update the operators in the cluster file after a recovery, will retry", "error", err)
	}
	return true
}
