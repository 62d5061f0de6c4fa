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
)

// A scheduled backup is named MEMBER-CLUSTER-TIME.backup. So nodes and clusters can share a folder.
const timeInName = "20060102T150405Z"

var fileName = regexp.MustCompile(`^([a-z0-9][a-z0-9-]*)-[0-9a-f]{8}-([0-9]{8}T[0-9]{6}Z)\.backup$`)

// file is a backup that this node made, under a name like those of scheduled backups.
type file struct {
	name string
	node string // the first part of the name
	made time.Time
	// incarnation is that of its state.
	incarnation uint64
}

func (b *Backups) path(name string) string { return filepath.Join(b.schedule.Dir, name) }

func (b *Backups) prefix(member string) string {
	return fmt.Sprintf("%s-%.8s-", member, b.node.ClusterID().String())
}

func (b *Backups) nameFor(member string, made time.Time) string {
	return b.prefix(member) + made.UTC().Format(timeInName) + ".backup"
}

// ownFiles returns the files of this node, whichever node their names begin with.
func (b *Backups) ownFiles() (files []file, err error) {
	entries, err := os.ReadDir(b.schedule.Dir)
	if err != nil {
		return nil, err
	}
	for _, entry := range entries {
		parts := fileName.FindStringSubmatch(entry.Name())
		if parts == nil || !entry.Type().IsRegular() {
			continue
		}
		made, err := time.Parse(timeInName, parts[2])
		if err != nil || entry.Name() != b.nameFor(parts[1], made) {
			continue
		}
		if incarnation, own := b.isOwn(entry.Name()); own {
			files = append(files, file{entry.Name(), parts[1], made, incarnation})
		}
	}
	return files, nil
}

// isOwn reports whether a file says that this node made it. Its name does not show that: a new member
// can have the name of a removed one.
func (b *Backups) isOwn(name string) (incarnation uint64, own bool) {
	in, err := os.Open(b.path(name))
	if err != nil {
		return 0, false
	}
	defer in.Close()
	statement, err := fsm.PeekBackup(in)
	return statement.Incarnation, err == nil && statement.Node == b.node.ID() && statement.Cluster == b.node.ClusterID()
}

// list returns this node's scheduled backups, the oldest first. Those with a time after now were
// made before the clock was put back, and so are older than the others.
func (b *Backups) list(member string, now time.Time) ([]file, error) {
	files, err := b.ownFiles() // sorted by name, and so by time
	files = slices.DeleteFunc(files, func(f file) bool { return f.node != member })
	if ahead := slices.IndexFunc(files, func(f file) bool { return f.made.After(now) }); ahead >= 0 {
		files = slices.Concat(files[ahead:], files[:ahead])
	}
	return files, err
}

// takeOver gives the member's name to the backups that earlier versions named after the host, whose
// name has changed. A person who renames a backup keeps it for good, so takeOver leaves a file alone
// if its name only adds to another one, or if it is not newer than all that have the member's name.
func (b *Backups) takeOver(member string) error {
	if b.takenOver || member == b.node.Name() {
		return nil
	}
	files, err := b.ownFiles()
	if err != nil {
		return err
	}
	slices.SortFunc(files, func(x, y file) int { return x.made.Compare(y.made) }) // so that a later call can go on
	for _, f := range files {
		extends := func(node string) bool {
			return strings.HasSuffix(f.node, "-"+node) || strings.HasPrefix(f.node, node+"-")
		}
		if extends(member) || extends(b.node.Name()) || slices.ContainsFunc(files, func(other file) bool {
			return extends(other.node) || other.node == member && !other.made.Before(f.made)
		}) {
			continue
		}
		name := b.nameFor(member, f.made)
		if _, err := os.Lstat(b.path(name)); !errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err := os.Rename(b.path(f.name), b.path(name)); err != nil {
			return err
		}
		b.node.Logger().Info("backup: a file under another name of this node is renamed", "from", f.name, "to", name)
	}
	b.takenOver = true
	return nil
}

// prune deletes backups until as many are left as the schedule keeps.
func (b *Backups) prune(member string, now time.Time) error {
	files, err := b.list(member, now)
	for err == nil && len(files) > b.schedule.Keep {
		drop := firstToGo(files, b.schedule.Every, now)
		err = os.Remove(b.path(files[drop].name))
		files = slices.Delete(files, drop, drop+1)
	}
	return err
}

// firstToGo returns the oldest file whose neighbours are no more than one interval apart, or else the
// oldest one. Otherwise many changes in a short time would push out the backups of earlier days. The last
// backup before a restore goes only as the oldest: no other file may have the keys that were given up.
func firstToGo(files []file, every time.Duration, now time.Time) int {
	for i := 1; i < len(files)-1 && !files[0].made.After(now); i++ {
		if files[i+1].made.Sub(files[i-1].made) <= every && files[i].incarnation == files[i+1].incarnation {
			return i
		}
	}
	return 0
}
