// Package backupdiff finds what backup files have that a state of the cluster is missing. Its API may change in any
// release.
//
// A later state does not always contain an earlier one. A restore can miss changes, and a node that is reverted to a
// disk image reuses the same log indexes, names and version numbers. Files are therefore compared by their content.
//
// [fsm.View.Contains] and [fsm.Merge] need whole states in memory. This package streams the files instead. A [Pruner]
// and [Versions.FindMissing] hold only an index of the key versions, and [LoadUncontained] loads only the files that a
// merge has to consider.
//
// One member can forge a backup, and nothing here authenticates a signer. Callers must use the results only to
// retain files, to warn, or to restrict access.
package backupdiff

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"
	"os"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/system/filescan"
)

// A File is a backup file with its unverified header.
type File struct {
	Path string
	fsm.BackupStatement
}

// List returns the signed backups in dir, newest first. It also returns an error for each other file that may be one.
func List(dir string) (files []File, unreadable []error) {
	files, skipped := filescan.ReadDir(dir, filescan.Backup, func(path string, content io.Reader) (File, error) {
		statement, err := fsm.PeekBackup(content)
		return File{path, statement}, err
	})
	for _, s := range skipped {
		if s.Class == filescan.Hidden {
			files = append(files, s.Value)
		} else {
			unreadable = append(unreadable, &readError{File{Path: s.Path}, s.Err, s.Class == filescan.Opaque})
		}
	}
	files = slices.DeleteFunc(files, File.Unsigned)
	slices.SortStableFunc(files, func(a, b File) int { return comparePositions(b.BackupStatement, a.BackupStatement) })
	return files, unreadable
}

// OfClusters returns those of files that belong to one of the clusters.
func OfClusters(files []File, clusters ...dkek.ClusterID) []File {
	return slices.DeleteFunc(slices.Clone(files), func(f File) bool { return !slices.Contains(clusters, f.Cluster) })
}

// comparePositions orders backups by their positions in the log, because their times may come from a wrong clock.
func comparePositions(a, b fsm.BackupStatement) int {
	return cmp.Or(cmp.Compare(a.Incarnation, b.Incarnation), cmp.Compare(a.Index, b.Index))
}

// scanFile verifies the backup at path like [fsm.ScanBackupOrUnsigned].
func scanFile(
	ctx context.Context, path string, onKey func(*fsm.Key), onVersion func(*fsm.Version),
) (*fsm.BackupSummary, error) {
	return readFile(ctx, path, func(r io.Reader) (*fsm.BackupSummary, error) {
		return fsm.ScanBackupOrUnsigned(r, onKey, onVersion)
	})
}

// readFile passes the backup at path to read. It omits any bytes after the backup, such as the line ends that some
// transfers append.
func readFile[T any](ctx context.Context, path string, read func(io.Reader) (*T, error)) (*T, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	if info, err := os.Stat(path); err == nil && !info.Mode().IsRegular() { // a pipe could block the caller
		return nil, errors.New("it is not a regular file, so it cannot be read again")
	}
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	defer context.AfterFunc(ctx, func() { file.Close() })() // makes the next read fail

	var header bytes.Buffer
	statement, err := fsm.PeekBackup(io.TeeReader(file, &header))
	if err != nil {
		return nil, err
	}
	snapshot := io.LimitReader(file, int64(min(statement.Size, 1<<62))) // a forged size must not overflow
	return read(io.MultiReader(&header, snapshot))
}
