package backupdiff

import (
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
)

// A readError describes a file that cannot be read as a backup.
type readError struct {
	File     // only the path, unless the header is readable
	err      error
	isOpaque bool // the file is binary data, and neither its name nor its content resembles a backup
}

func (e *readError) Error() string { return fmt.Sprintf("%s: %v", e.Path, e.err) }
func (e *readError) Unwrap() error { return e.err }

// mayFollow reports whether the file may be a finished backup that was written after base.
func (e *readError) mayFollow(base fsm.BackupStatement) bool {
	name := filepath.Base(e.Path)
	isBeingWritten := strings.HasPrefix(name, ".") && strings.HasSuffix(name, ".new")
	if e.isOpaque || isBeingWritten {
		return false
	}
	hasHeader := e.Cluster == base.Cluster
	// A diverged copy of the cluster can be behind in the log, and still have later changes.
	return !hasHeader || comparePositions(e.BackupStatement, base) >= 0 || e.Time > base.Time
}

// CheckUnreadable returns those errors of [List] and [LoadUncontained] whose files may be later backups than base, and
// have no intact copy among files.
func CheckUnreadable(base fsm.BackupStatement, files []File, unreadable []error) error {
	var failures []*readError
	isDamaged := map[string]bool{}
	for _, err := range unreadable {
		if e, ok := errors.AsType[*readError](err); ok {
			failures, isDamaged[e.Path] = append(failures, e), true
		}
	}
	var errs []error
	for _, e := range failures {
		isIntactCopy := func(f File) bool { return f.Cluster == e.Cluster && f.Hash == e.Hash && !isDamaged[f.Path] }
		if e.mayFollow(base) && !slices.ContainsFunc(files, isIntactCopy) {
			errs = append(errs, e)
		}
	}
	return errors.Join(errs...)
}
