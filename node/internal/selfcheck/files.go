package selfcheck

import (
	"context"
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
	if log, ownRaft := m.Log.(*replog.Raft); ownRaft && c.subjects.Files != nil {
		if info, err := os.Stat(c.path("raft/log.db")); err == nil { // the log has just opened the file
			c.log, c.logFile = log, info
		}
	}
}

// checkDataFiles checks the files in the data directory that a start requires. Some of the errors may be nil.
func (c *Checker) checkDataFiles(ctx context.Context) []error {
	if c.subjects.Files == nil {
		return nil
	}
	errs := append(c.subjects.Files.Check(), c.checkAppliedIndexFile())
	if c.logFile == nil {
		return errs
	}
	logErr := c.checkLogFile()
	_, snapshotErr := c.log.CheckSnapshot(ctx)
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
