package missing

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/system/filescan"
)

// A backupFile is a backup with its unverified header.
type backupFile struct {
	path string
	fsm.BackupStatement
	skipErr error // set if the file is hidden, so that only its header is available
}

// A series identifies the backups that one member wrote in one incarnation, of which the last contains the others.
// It may not have them under the same DKEK, however.
// Each member has its own, so that one member cannot hide the others' backups behind a forged one.
type series struct {
	cluster     dkek.ClusterID
	incarnation uint64
	node        dkek.NodeID
}

// follows reports whether f is a backup of view's cluster, from a later position in its history.
func (f backupFile) follows(view *fsm.View) bool {
	cluster, _ := view.Cluster()
	return f.Cluster == cluster.ID &&
		cmp.Or(cmp.Compare(f.Incarnation, cluster.Incarnation), cmp.Compare(f.Index, view.Index())) > 0
}

// collectBackups returns the backups in evidence, newest first, and the clusters known to be related to the state.
func (c *comparison) collectBackups(evidence Evidence) (files []backupFile, related []dkek.ClusterID) {
	related = slices.Concat([]dkek.ClusterID{c.cluster.ID}, c.cluster.RebuiltFrom)
	for _, path := range evidence.Backups {
		file, err := peekBackup(path)
		if err != nil {
			c.addUnreadable(path, err)
			continue
		}
		files, related = append(files, file), append(related, file.Cluster)
	}
	files = append(files, c.listBackups(evidence)...)
	// Only the first difference about a subject is reported, and it should be the latest change.
	return sortNewestFirst(files), related
}

// compareBackups compares files with the state. Of those that precede it in its own log, it compares only the keys.
func (c *comparison) compareBackups(ctx context.Context, files []backupFile, related []dkek.ClusterID) {
	compared := map[series]uint64{}   // the highest log index that has been compared
	needsEarlier := map[series]bool{} // the last compared file has missing versions only under another DKEK
	for _, file := range files {
		own := series{file.Cluster, file.Incarnation, file.Node}
		isSuperseded := file.Index <= compared[own]
		if c.isPrecededBy(file) {
			// The log may have been rolled back since, and have reached the file's index again by other entries.
			if hasAll, err := c.state.hasVersionsOf(ctx, file.path); hasAll || err != nil {
				continue
			}
			isSuperseded = true
		} else if isSuperseded && !needsEarlier[own] {
			continue
		}
		// Only the content shows whether another cluster was rebuilt from this one, which it cannot be if it is older.
		isRelated := slices.Contains(related, file.Cluster)
		if !isRelated && file.Time < c.state.View.Time() {
			continue
		}
		src, keys, err := c.readBackup(ctx, file)
		if err != nil {
			c.addUnreadable(file.path, err)
			continue
		}
		compared[own] = max(compared[own], file.Index)
		cluster, _ := src.view.Cluster()
		if src.view.Rebuilding() || (!isRelated && !c.isRebuiltAs(cluster)) {
			continue // an unfinished rebuild has only what its own backup had
		}
		// The successor may be a rehearsal, whose changes were never meant for the state. A resume must still report
		// them, because it cannot use that backup instead.
		if !isRelated && !c.state.Restore {
			c.addSuccessor(src)
			continue
		}
		if !isSuperseded {
			c.compareBackup(src, keys)
		}
		needsEarlier[own] = c.addMissingVersions(src, keys)
	}
}

// isPrecededBy reports whether file belongs to the state's incarnation, and has the same or a lower log index.
func (c *comparison) isPrecededBy(file backupFile) bool {
	sameLog := file.Cluster == c.cluster.ID && file.Incarnation == c.cluster.Incarnation
	return sameLog && file.Index <= c.state.View.Index()
}

// readBackup verifies a backup, and compares its keys with the state's.
func (c *comparison) readBackup(ctx context.Context, file backupFile) (source, *keyComparison, error) {
	if file.skipErr != nil {
		return source{}, nil, file.skipErr
	}
	keys, err := c.state.newKeyComparison()
	if err != nil {
		return source{}, nil, err
	}
	b, err := scanBackup(ctx, file.path, keys.addKey, keys.addVersion)
	if err != nil {
		return source{}, nil, err
	}
	return c.newSource(file.path, b.State, file.follows(c.state.View)), keys, nil
}

// compareBackup reports all differences from a backup, except for the missing key versions.
func (c *comparison) compareBackup(src source, keys *keyComparison) {
	cluster, _ := src.view.Cluster()
	switch {
	case src.isLater:
		c.addOutdated("newer backup", src.name,
			src.name+" is a newer backup; use that file unless you need the earlier state")
	case c.isRebuiltAs(cluster):
		c.addSuccessor(src)
	}
	c.compareState(src)
	if !c.hasSameOrigin(cluster) {
		c.addRulesOfImportedKeys(src, keys)
	}
	c.addKeyRestrictions(src, keys)
}

// addSuccessor reports that src is a backup of a cluster that was rebuilt from the state's.
func (c *comparison) addSuccessor(src source) {
	cluster, _ := src.view.Cluster()
	c.addOutdated("rebuilt as "+cluster.ID.String(), src.name,
		src.name+" is a backup of the rebuilt cluster; use that file unless the rebuild was only a drill")
}

func (c *comparison) addOutdated(subject, source, reason string) {
	c.add(subject, Difference{Kind: Outdated, Source: source, Text: c.state.Name + " is outdated: " + reason})
}

func (c *comparison) addUnreadable(source string, err error) {
	text := fmt.Sprintf("cannot compare with %s, which may have keys or revocations that are missing: %v", source, err)
	c.add("unreadable "+source, Difference{Kind: Unreadable, Source: source, Text: text})
}

// listBackups returns the signed backups in the directories. Hidden ones come last, so that a usable copy is
// compared first. It reports any other file that may be a backup. A directory that does not exist is empty.
func (c *comparison) listBackups(evidence Evidence) []backupFile {
	var usable, skipped []backupFile
	for i, dir := range slices.Concat(evidence.BackupDirs, evidence.OtherDirs) {
		found, skippedFiles := filescan.ReadDir(dir, filescan.Backup, parseHeader)
		usable = append(usable, found...)
		for _, s := range skippedFiles {
			if s.Class == filescan.Opaque && i >= len(evidence.BackupDirs) {
				continue
			}
			if s.Class == filescan.Hidden {
				skipped = append(skipped, backupFile{s.Path, s.Value.BackupStatement, s.Err})
			} else if s.Path != dir || !errors.Is(s.Err, fs.ErrNotExist) {
				c.addUnreadable(s.Path, s.Err)
			}
		}
	}
	return slices.DeleteFunc(append(usable, skipped...), backupFile.Unsigned)
}

// sortNewestFirst sorts files in place, and returns them. It orders the backups of one cluster by their positions in
// its log, because their times may come from a wrong clock. Clusters can only be ordered by time.
func sortNewestFirst(files []backupFile) []backupFile {
	latest := map[dkek.ClusterID]int64{}
	for _, f := range files {
		latest[f.Cluster] = max(latest[f.Cluster], f.Time)
	}
	slices.SortStableFunc(files, func(a, b backupFile) int {
		return cmp.Or(cmp.Compare(latest[b.Cluster], latest[a.Cluster]),
			cmp.Compare(b.Incarnation, a.Incarnation), cmp.Compare(b.Index, a.Index))
	})
	return files
}

// peekBackup reads the header of the backup at path.
func peekBackup(path string) (backupFile, error) {
	file, err := openRegular(path)
	if err != nil {
		return backupFile{}, err
	}
	defer file.Close()
	return parseHeader(path, file)
}

func parseHeader(path string, content io.Reader) (backupFile, error) {
	statement, err := fsm.PeekBackup(content)
	return backupFile{path: path, BackupStatement: statement}, err
}

// openRegular opens a file, unless it is one that could block the caller, such as a pipe.
func openRegular(path string) (*os.File, error) {
	if info, err := os.Stat(path); err == nil && !info.Mode().IsRegular() {
		return nil, errors.New("it is not a regular file, so it cannot be read again")
	}
	return os.Open(path)
}

// scanBackup verifies the backup at path like [fsm.ScanBackupOrUnsigned]. It ignores any bytes after the backup, such
// as the line ends that some transfers append.
func scanBackup(
	ctx context.Context, path string, onKey func(*fsm.Key), onVersion func(*fsm.Version),
) (*fsm.BackupSummary, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	file, err := openRegular(path)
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
	return fsm.ScanBackupOrUnsigned(io.MultiReader(&header, snapshot), onKey, onVersion)
}

// hasVersionsOf reports whether s has the row of each live version in the backup at path, with the same key material.
// It requires a small fraction of the memory of a [keyComparison].
func (s State) hasVersionsOf(ctx context.Context, path string) (hasAll bool, err error) {
	rows, err := s.rows()
	if err != nil {
		return false, err
	}
	hasAll = true
	_, err = scanBackup(ctx, path, func(*fsm.Key) {}, func(v *fsm.Version) {
		hasAll = hasAll && (!v.State.Live() || rows[rowID(v)])
	})
	return hasAll, err
}
