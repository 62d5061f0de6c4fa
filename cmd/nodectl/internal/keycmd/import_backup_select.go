package keycmd

import (
	"context"
	"io"
	"slices"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/system/userfile"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator/backupfile"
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
		own, err := downloadSummary(ctx, a)
		if err != nil {
			return "", err
		}
		wantsOwn = wasRepaired(own.State)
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

// wasRepaired reports whether a restore or a recovery has continued the cluster since it got its ID.
//
// A restore as a new cluster also starts with a high incarnation. It sets the version floor, as every restore does, but
// leaves no settled heads. A recovery by an older release did neither.
func wasRepaired(view *fsm.View) bool {
	cluster, _ := view.Cluster()
	return len(cluster.Settled) > 0 || (cluster.Incarnation > 1 && cluster.VersionFloor == 0)
}

func downloadSummary(ctx context.Context, a *cli.App) (*fsm.BackupSummary, error) {
	s, err := a.Connect(ctx)
	if err != nil {
		return nil, err
	}
	defer s.RefreshAndClose(ctx)
	return download(ctx, s, fsm.VerifyBackup)
}

// download passes the cluster's state to read. It is never confirmed, so the nodes do not count it as a backup.
func download[T any](ctx context.Context, s *cli.Session, read func(io.Reader) (T, error)) (result T, err error) {
	err = s.Client.ClusterBackup(client.WithBackupConfirmation(ctx), func(backup io.Reader) (err error) {
		result, err = read(backup)
		return err
	})
	return result, err
}
