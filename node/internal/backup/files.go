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

// A file is a backup that this node created, and whose name matches fileNamePattern.
type file struct {
	backuppolicy.File
	node string // the MEMBER part of the file name
}

func (b *Manager) path(name string) string { return filepath.Join(b.schedule.Dir, name) }

func (b *Manager) prefix(member string) string {
	return fmt.Sprintf("%s-%.8s-", member, b.node.ClusterID().String())
}

func (b *Manager) nameFor(member string, created time.Time) string {
	return b.prefix(member) + created.UTC().Format(fileTimeLayout) + ".backup"
}

// ownFiles returns this node's backups, sorted by file name, regardless of the MEMBER part of their
// names.
func (b *Manager) ownFiles() (files []file, err error) {
	entries, err := os.ReadDir(b.schedule.Dir)
	if err != nil {
		return nil, err
	}
	for _, entry := range entries {
		parts := fileNamePattern.FindStringSubmatch(entry.Name())
		if parts == nil || !entry.Type().IsRegular() {
			continue
		}
		created, err := time.Parse(fileTimeLayout, parts[2])
		if err != nil || entry.Name() != b.nameFor(parts[1], created) {
			continue
		}
		if incarnation, own := b.isOwn(entry.Name()); own {
			files = append(files,
				file{backuppolicy.File{Name: entry.Name(), Time: created, Incarnation: incarnation}, parts[1]})
		}
	}
	return files, nil
}

// isOwn reports whether the unverified header of a backup file names this node and this cluster, and
// returns the incarnation in that header. The file name is not sufficient, because a new member can have
// the name of a removed one.
func (b *Manager) isOwn(name string) (incarnation uint64, own bool) {
	in, err := os.Open(b.path(name))
	if err != nil {
		return 0, false
	}
	defer in.Close()
	statement, err := fsm.PeekBackup(in)
	return statement.Incarnation,
		err == nil && statement.Node == b.node.ID() && statement.Cluster == b.node.ClusterID()
}

// list returns this node's scheduled backups under the given member name, oldest first. Files dated
// after now were created before the clock was set back, so they count as older than the others.
func (b *Manager) list(member string, now time.Time) (files []backuppolicy.File, err error) {
	own, err := b.ownFiles() // sorted by name, and so by time
	for _, f := range own {
		if f.node == member {
			files = append(files, f.File)
		}
	}
	if ahead := slices.IndexFunc(files, func(f backuppolicy.File) bool { return f.Time.After(now) }); ahead >= 0 {
		files = slices.Concat(files[ahead:], files[:ahead])
	}
	return files, err
}

// migrateFileNames renames this node's backups so that they begin with its member name. Earlier releases
// named them after the host, whose name may have changed.
//
// An administrator can rename a backup to exempt it from pruning, and that must not be undone. A file is
// therefore skipped if its MEMBER part only adds a prefix or a suffix to another name in use, or if it
// is not newer than every file that already has the member name.
func (b *Manager) migrateFileNames(member string) error {
	if b.namesMigrated || member == b.node.Name() {
		return nil
	}
	files, err := b.ownFiles()
	if err != nil {
		return err
	}

	// Rename the oldest first. After an interruption, the remaining files are then still newer than the
	// renamed ones, so that a later call can continue.
	slices.SortFunc(files, func(x, y file) int { return x.Time.Compare(y.Time) })
	for _, f := range files {
		extends := func(node string) bool {
			return strings.HasSuffix(f.node, "-"+node) || strings.HasPrefix(f.node, node+"-")
		}
		if extends(member) || extends(b.node.Name()) || slices.ContainsFunc(files, func(other file) bool {
			return extends(other.node) || other.node == member && !other.Time.Before(f.Time)
		}) {
			continue
		}
		name := b.nameFor(member, f.Time)
		if _, err := os.Lstat(b.path(name)); !errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err := os.Rename(b.path(f.Name), b.path(name)); err != nil {
			return err
		}
		b.node.Logger().Info("backup: a file under another name of this node is renamed", "from", f.Name, "to", name)
	}
	b.namesMigrated = true
	return nil
}

// prune deletes the backups that the schedule no longer retains.
func (b *Manager) prune(member string, now time.Time) error {
	files, err := b.list(member, now)
	for _, f := range b.schedule.retention().Expired(files) {
		if err := os.Remove(b.path(f.Name)); err != nil {
			return err
		}
	}
	return err
}
