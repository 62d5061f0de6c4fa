package backup

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Schedule says where and how often a node writes backups. Without Dir it writes none.
type Schedule struct {
	Dir   string
	Every time.Duration
	Keep  int
}

// A scheduled backup is named NODE-CLUSTER-TIME.backup. So nodes and clusters can share a folder.
const (
	timeInName = "20060102T150405Z"
	suffix     = ".backup"
)

// file is a scheduled backup of this node.
type file struct {
	name string
	made time.Time
}

// follow writes a backup if one is due, and deletes those that are no longer kept.
func (b *Backups) follow(ctx context.Context) {
	if !b.node.Contact.Met() {
		return
	}
	trouble := ""
	if err := b.writeIfDue(ctx); err != nil && ctx.Err() == nil {
		trouble = err.Error()
		if b.Trouble(b.node.ID) == "" {
			b.node.Logger.Error("backup: a scheduled backup failed, and is tried again", "reason", err)
		}
	}
	b.setTrouble(b.node.ID, trouble)
}

func (b *Backups) writeIfDue(ctx context.Context) error {
	if err := os.MkdirAll(b.schedule.Dir, 0o700); err != nil {
		return err
	}
	now := b.node.Now()
	files, err := b.list(now)
	if err != nil {
		return err
	}
	if b.due(files, now) {
		if err := b.writeFile(ctx, now); err != nil {
			return err
		}
		if files, err = b.list(now); err != nil {
			return err
		}
	}
	for _, old := range files[:max(0, len(files)-b.schedule.Keep)] {
		if err := os.Remove(filepath.Join(b.schedule.Dir, old.name)); err != nil {
			return err
		}
	}
	return nil
}

// due reports whether the last backup is too old, or the newest one lacks a member.
func (b *Backups) due(files []file, now time.Time) bool {
	if len(files) == 0 {
		return true
	}
	if age := now.Sub(files[len(files)-1].made); age < 0 || age >= b.schedule.Every {
		return true
	}
	newest := b.Newest(b.node.View())
	return newest == nil || len(newest.Lacks) > 0
}

func (b *Backups) prefix() string {
	return fmt.Sprintf("%s-%.8s-", b.node.Name, b.node.Cluster().String())
}

// list returns this node's scheduled backups, the oldest first. Those with a time after now were
// made before the clock was put back, and so are older than the others.
func (b *Backups) list(now time.Time) ([]file, error) {
	entries, err := os.ReadDir(b.schedule.Dir) // sorted by name, and so by time
	if err != nil {
		return nil, err
	}
	var ahead, others []file
	for _, entry := range entries {
		rest, ours := strings.CutPrefix(entry.Name(), b.prefix())
		made, err := time.Parse(timeInName+suffix, rest)
		switch {
		case !ours || err != nil || !entry.Type().IsRegular():
		case made.After(now):
			ahead = append(ahead, file{entry.Name(), made})
		default:
			others = append(others, file{entry.Name(), made})
		}
	}
	return slices.Concat(ahead, others), nil
}

// writeFile writes a backup of the newest state. The file gets its name after it was read again
// and verified.
func (b *Backups) writeFile(ctx context.Context, now time.Time) error {
	ctx, cancel := context.WithTimeout(ctx, local.ProposeTime)
	defer cancel()
	view, err := b.node.Consistent(ctx)
	if err != nil {
		return err
	}
	if err := b.checkRoom(view); err != nil {
		return err
	}
	path := filepath.Join(b.schedule.Dir, b.prefix()+now.UTC().Format(timeInName)+suffix)
	unfinished, err := os.OpenFile(filepath.Join(b.schedule.Dir, "."+b.prefix()+"new"), os.O_RDWR|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return err
	}
	defer os.Remove(unfinished.Name())
	defer unfinished.Close()
	buffered := bufio.NewWriter(unfinished)
	made, err := b.write(buffered, view)
	if err != nil {
		return err
	}
	if err := errors.Join(buffered.Flush(), unfinished.Sync()); err != nil {
		return err
	}
	if _, err := unfinished.Seek(0, io.SeekStart); err != nil {
		return err
	}
	if _, err := fsm.ReadBackup(unfinished); err != nil {
		return err
	}
	if err := os.Rename(unfinished.Name(), path); err != nil {
		return err
	}
	if err := secret.SyncFolder(b.schedule.Dir); err != nil {
		return err
	}
	b.note(made)
	b.node.Logger.Info("backup: written and verified", "file", path, "index", made.Index)
	return nil
}

// checkRoom refuses a backup that would fill its disk, which may be that of the log.
func (b *Backups) checkRoom(view *fsm.View) error {
	size, err := view.Snapshot().WriteTo(io.Discard)
	if err != nil {
		return err
	}
	if disk := datadir.DiskOf(b.schedule.Dir); datadir.CheckRoom(disk, "a backup", size) != nil {
		return fmt.Errorf("the disk of %s has %d KiB free, too little for a backup of %d KiB and a reserve", b.schedule.Dir, disk.Free>>10, size>>10)
	}
	return nil
}
