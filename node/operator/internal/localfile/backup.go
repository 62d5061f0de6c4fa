package localfile

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/backupfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// WriteBackup writes a backup of the cluster to a new file with mode 0600. The file appears at path only after it has
// been verified. WriteBackup then sends a confirmation, so that the cluster's status shows the backup as taken.
// A failure of that confirmation only causes a warning.
func WriteBackup(ctx context.Context, s *session.Session, path string) (*fsm.BackupSummary, error) {
	if path == "" {
		return nil, errors.New("the backup's file name is empty")
	}
	// Refuse an existing file. IsAbsent is also true if the path cannot be examined, in which case Create returns
	// a more useful error below.
	if err := backupfile.CheckAbsent(path); err != nil && !IsAbsent(path) {
		return nil, err
	}
	dir := filepath.Dir(path)
	atomicfile.RemoveUnfinished(path)
	temp, err := atomicfile.Create(path, atomicfile.Options{Mode: 0o600})
	if errors.Is(err, fs.ErrNotExist) {
		return nil, hints.Wrap("create the directory "+dir+", or specify another path",
			fmt.Errorf("cannot write %s: its directory does not exist", path))
	}
	if err != nil {
		return nil, err
	}
	defer temp.Discard()

	err = download(ctx, s, path, temp)
	tempPath := temp.Name()
	if pathErr, ok := errors.AsType[*fs.PathError](err); ok && pathErr.Path == tempPath { // a local disk error
		return nil, fmt.Errorf("%s cannot be written: %w", path, pathErr.Err)
	}
	if err != nil {
		return nil, err
	}

	summary, err := backupfile.Verify(ctx, s.StartProgress, path, tempPath)
	if err != nil {
		return nil, err
	}
	checks, err := backupfile.CheckOrigin(summary, s.Trust.File) // compares the backup with the cluster file
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	// The caller's cluster file pins an operator set that the caller has verified. Older means that the backup
	// predates that set, which is impossible for a new backup from an honest, up-to-date node.
	if checks.Older {
		return nil, hints.Wrap("the node's state is out of date or forged: take the backup from another node; "+
			trust.RecoveryHint,
			fmt.Errorf("%s: the backup predates the operator set in your cluster file", path))
	}

	if err := temp.Commit(); err != nil {
		return nil, err
	}
	if err := atomicfile.SyncDir(dir); err != nil {
		return nil, err
	}

	// The client tries the node that responded last, so the confirmation normally reaches the sender of the backup.
	stored := api.BackupConfirmRequest{Index: summary.Index, At: time.UnixMilli(summary.Time).UTC()}
	if _, err := s.Client.ClusterBackupConfirm(ctx, stored); err != nil {
		s.Warnf("%s is stored and verified, but the status may not show it, because the cluster could not be "+
			"notified: %v. The backup is usable, so keep it", path, err)
	}
	return summary, nil
}

// download stores a backup in temp, a temporary file for path, and finishes that file. If an attempt fails partway,
// download replaces temp with a new file, because a mounted object store cannot truncate one.
func download(ctx context.Context, s *session.Session, path string, temp *atomicfile.File) error {
	var written int64
	receive := func(r io.Reader) (err error) { // called once for each address that is tried
		if written > 0 {
			temp.Discard()
			next, err := atomicfile.Create(path, atomicfile.Options{Mode: 0o600})
			if err != nil {
				return err
			}
			*temp = *next
		}
		written, err = io.Copy(temp, r)
		return err
	}
	if err := s.Client.ClusterBackup(client.WithBackupConfirmation(s.WithTrace(ctx)), receive); err != nil {
		return err
	}
	return temp.Finish()
}
