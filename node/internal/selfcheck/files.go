package selfcheck

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"

	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// path returns the path of a file in the data directory.
func (c *Checker) path(name string) string { return filepath.Join(string(c.subjects.Files.Dir), name) }

// recordLogFile records which file the node's own Raft log has open. A host program's log is not checked.
func (c *Checker) recordLogFile(m *local.Membership) {
	if _, ownRaft := m.Log.(*replog.Raft); ownRaft && c.subjects.Files != nil {
		c.logFile, _ = os.Stat(c.path("raft/log.db")) // the log has just opened the file
	}
}

// checkDataFiles checks the files in the data directory that a start requires. Some of the errors may be nil.
func (c *Checker) checkDataFiles(m *local.Membership) []error {
	if c.subjects.Files == nil {
		return nil
	}
	errs := append(c.subjects.Files.Check(), c.checkAppliedIndexFile())
	if c.logFile == nil {
		return errs
	}
	logErr := c.checkLogFile()
	index := m.Log.Stats().SnapshotIndex
	snapshotErr := c.checkSnapshot(index)
	if snapshotErr != nil { // a new snapshot may have replaced the one that was being inspected
		snapshotErr = c.checkSnapshot(index)
	}
	return append(errs, logErr, snapshotErr)
}

func (c *Checker) checkAppliedIndexFile() error {
	path := c.path("mark")
	_, content, err := datadir.Inspect(path, os.O_RDONLY)
	if err != nil {
		return err
	}
	if _, err := replog.ParsePosition(content); err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	return nil
}

// checkLogFile checks that the log's path still leads to the open file. bbolt never shrinks or replaces that file.
func (c *Checker) checkLogFile() error {
	path := c.path("raft/log.db")
	info, _, err := datadir.Inspect(path, os.O_RDWR)
	switch {
	case err != nil:
		return err
	case !os.SameFile(info, c.logFile):
		return fmt.Errorf("%s was replaced, and the node still writes to the previous file", path)
	case info.Size() < c.logFile.Size():
		return fmt.Errorf("%s was truncated", path)
	}
	c.logFile = info
	return nil
}

// checkSnapshot checks that a snapshot which includes the log entry at index has its full size. It does not verify the
// checksum, whose cost grows with the number of keys.
func (c *Checker) checkSnapshot(index uint64) error {
	if index == 0 {
		return nil
	}
	dir := c.path("raft/snapshots")
	entries, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	for _, entry := range entries {
		var meta struct {
			ID    string
			Index uint64
			Size  int64
		}
		_, content, err := datadir.Inspect(filepath.Join(dir, entry.Name(), "meta.json"), os.O_RDONLY)
		if err == nil {
			err = json.Unmarshal(content, &meta)
		}
		if err != nil || meta.Index < index || meta.ID != entry.Name() {
			continue // the snapshot is damaged, obsolete or still being written
		}
		path := filepath.Join(dir, entry.Name(), "state.bin")
		info, _, err := datadir.Inspect(path, os.O_RDONLY)
		if err == nil && info.Size() != meta.Size {
			return fmt.Errorf("%s was truncated or replaced", path)
		}
		return err
	}
	return fmt.Errorf("the newest snapshot in %s is missing or damaged", dir)
}
