package clustercmd

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// If the directory belongs on a file system that is not mounted, backups would go to the disk below the mount point,
// and the cluster would record them as stored. The fetcher therefore puts a marker into the directory when it first
// uses it, records that beside its cluster file, and from then on requires the marker.

// mountMarkerName is the name of the marker. It is hidden, so that it stays behind if the backups are moved elsewhere.
const mountMarkerName = ".fetcher"

var errNotMounted = errors.New("the backup directory may be on a file system that is not mounted")

// checkMarker returns an error that wraps errNotMounted, unless the directory has its marker.
func (d *backupDirectory) checkMarker() error {
	marker := filepath.Join(d.path, mountMarkerName)
	if _, err := os.Stat(marker); err != nil {
		return hints.Wrap("mount it; to use the directory as it is, create the file "+marker,
			fmt.Errorf("%w: %w", errNotMounted, err))
	}
	return nil
}

// prepare creates the directory and its marker, unless the fetcher with this cluster file has used it before.
func (d *backupDirectory) prepare(clusterPath string) error {
	path, err := filepath.Abs(d.path)
	if err != nil {
		return err
	}
	record := fmt.Sprintf("%s.fetched-%.8x", clusterPath, sha256.Sum256([]byte(path)))
	if _, err := os.Stat(record); err == nil {
		return d.checkMarker()
	}
	// There is no record of a directory that an older release has used. A mount point without its mount is empty or
	// absent, so the directory is created only beside other files.
	if siblings, _ := os.ReadDir(filepath.Dir(path)); len(siblings) == 0 {
		return hints.Wrap("mount it, or create the directory "+path, errNotMounted)
	}
	if err := os.MkdirAll(path, 0o700); err != nil {
		return err
	}
	if err := os.WriteFile(filepath.Join(path, mountMarkerName), nil, 0o600); err != nil {
		return err
	}
	if err := os.WriteFile(record, []byte(path+"\n"), 0o600); err != nil {
		d.log.Warn("cannot record the backup directory, so a missing mount may go unnoticed", "error", err)
	}
	return nil
}
