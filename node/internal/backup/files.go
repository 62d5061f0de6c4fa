package backup

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/backuppolicy"
)

// fileTimeLayout is the format of TIME in the name of a scheduled backup, MEMBER-CLUSTER-TIME.backup.
// CLUSTER is the first 8 digits of the cluster ID. These names let several nodes and clusters share a
// directory.
const fileTimeLayout = "20060102T150405Z"

var fileNamePattern = regexp.MustCompile(`^([a-z0-9][a-z0-9-]*)-[0-9a-f]{8}-([0-9]{8}T[0-9]{6}Z)\.backup$`)

func (b *Manager) path(name string) string { return filepath.Join(b.schedule.Dir, name) }

func (b *Manager) fileNamePrefix(member string) string {
	return fmt.Sprintf("%s-%.8s-", member, b.node.ClusterID().String())
}

func (b *Manager) fileName(member string, created time.Time) string {
	return b.fileNamePrefix(member) + created.UTC().Format(fileTimeLayout) + ".backup"
}

// ownFiles returns this node's backups, sorted by file name, regardless of the MEMBER part of their
// names. That part is each file's Member.
func (b *Manager) ownFiles() (files []backuppolicy.File, err error) {
	entries, err := os.ReadDir(b.schedule.Dir)
	if err != nil {
		return nil, err
	}
	for _, entry := range entries {
		parts := fileNamePattern.FindStringSubmatch(entry.Name())
		if parts == nil || !entry.Type().IsRegular() {
			continue
		}
		member, timestamp := parts[1], parts[2]
		created, err := time.Parse(fileTimeLayout, timestamp)
		if err != nil || entry.Name() != b.fileName(member, created) { // the comparison checks the CLUSTER part
			continue
		}
		if header, own := b.readOwnHeader(entry.Name()); own {
			files = append(files, backuppolicy.File{
				Name: entry.Name(), Time: created, Incarnation: header.Incarnation, Index: header.Index, Member: member,
			})
		}
	}
	return files, nil
}

// readOwnHeader returns the unverified header of a backup file, and whether it names this node and this cluster. The
// file name does not prove ownership, because a new member can have the name of a removed one.
func (b *Manager) readOwnHeader(name string) (header fsm.BackupStatement, own bool) {
	in, err := os.Open(b.path(name))
	if err != nil {
		return header, false
	}
	defer in.Close()
	header, err = fsm.PeekBackup(in)
	own = err == nil && header.Node == b.node.ID() && header.Cluster == b.node.ClusterID()
	return header, own
}

// listFiles returns this node's scheduled backups under the given member name, oldest first. Files dated
// after now were created before the clock was set back, so they count as older than the others.
func (b *Manager) listFiles(member string, now time.Time) (files []backuppolicy.File, err error) {
	own, err := b.ownFiles() // sorted by name, and so by time
	if err != nil {
		return nil, err
	}
	for _, f := range own {
		if f.Member == member {
			files = append(files, f)
		}
	}
	firstFuture := slices.IndexFunc(files, func(f backuppolicy.File) bool { return f.Time.After(now) })
	if firstFuture >= 0 {
		files = slices.Concat(files[firstFuture:], files[:firstFuture])
	}
	return files, nil
}

// migrateFileNames renames this node's backups so that they begin with member, the node's name in the
// replicated state. Earlier releases used the locally configured name, b.node.Name(), which can change with
// the host's name. If the two names are equal, nothing is renamed.
//
// An administrator can rename a backup to exempt it from pruning. Such a file is left alone.
func (b *Manager) migrateFileNames(member string) error {
	if b.namesMigrated || member == b.node.Name() {
		return nil
	}
	files, err := b.ownFiles()
	if err != nil {
		return err
	}

	// Rename the oldest first, so that an interrupted migration can resume: mayBeRenamedByHand excludes
	// every file that is older than one that already has the member name.
	slices.SortFunc(files, func(x, y backuppolicy.File) int { return x.Time.Compare(y.Time) })
	for _, f := range files {
		if b.mayBeRenamedByHand(f, files, member) {
			continue
		}
		name := b.fileName(member, f.Time)
		if _, err := os.Lstat(b.path(name)); !errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err := os.Rename(b.path(f.Name), b.path(name)); err != nil {
			return err
		}
		b.node.Logger().Info("backup: renamed a file to match this node's member name", "from", f.Name, "to", name)
	}
	b.namesMigrated = true
	return nil
}

// mayBeRenamedByHand reports whether an administrator may have chosen the name of f, which is one of
// ownFiles. There are two signs of that:
//
//   - Its MEMBER part adds a prefix or a suffix to another name in use, as "keep-node-a" does to "node-a".
//   - A file that is at least as new has the member name. This includes f itself, which then needs no renaming.
func (b *Manager) mayBeRenamedByHand(f backuppolicy.File, ownFiles []backuppolicy.File, member string) bool {
	extends := func(name string) bool {
		return strings.HasSuffix(f.Member, "-"+name) || strings.HasPrefix(f.Member, name+"-")
	}
	if extends(member) || extends(b.node.Name()) {
		return true
	}
	return slices.ContainsFunc(ownFiles, func(other backuppolicy.File) bool {
		return extends(other.Member) || (other.Member == member && !other.Time.Before(f.Time))
	})
}

// prune deletes the backups that the schedule no longer retains.
func (b *Manager) prune(member string, now time.Time) error {
	files, err := b.listFiles(member, now)
	if err != nil {
		return err
	}
	for _, f := range b.schedule.retention().Expired(files) {
		if err := os.Remove(b.path(f.Name)); err != nil {
			return err
		}
	}
	return nil
}
