package backup

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/cluster/backuppolicy"
)

// fileTimeLayout is the format of TIME in the name of a scheduled backup, MEMBER-CLUSTER-TIME.backup.
// CLUSTER is the first 8 digits of the cluster ID. These names let several nodes and clusters share a
// directory.
const fileTimeLayout = "20060102T150405Z"

func (b *Manager) path(name string) string { return filepath.Join(b.schedule.Dir, name) }

func (b *Manager) fileNamePrefix(member string) string {
	return fmt.Sprintf("%s-%.8s-", member, b.node.Identity().Cluster.String())
}

func (b *Manager) fileName(member string, created time.Time) string {
	return b.fileNamePrefix(member) + created.UTC().Format(fileTimeLayout) + ".backup"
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
	own = err == nil && header.Node == b.node.ID() && header.Cluster == b.node.Identity().Cluster
	return header, own
}

// listFiles returns this node's scheduled backups under the given member name, oldest first. Files dated
// after now were created before the clock was set back, so they count as older than the others.
func (b *Manager) listFiles(member string, now time.Time) (files []backuppolicy.File, err error) {
	entries, err := os.ReadDir(b.schedule.Dir) // sorted by name, and so by time
	if err != nil {
		return nil, err
	}
	for _, entry := range entries {
		created, err := time.Parse(fileTimeLayout+".backup", strings.TrimPrefix(entry.Name(), b.fileNamePrefix(member)))
		if err != nil || entry.Name() != b.fileName(member, created) || !entry.Type().IsRegular() {
			continue // an administrator can rename a backup to exempt it from pruning
		}
		if header, own := b.readOwnHeader(entry.Name()); own {
			files = append(files, backuppolicy.File{
				Name: entry.Name(), Time: created, Incarnation: header.Incarnation, Index: header.Index, Member: member,
			})
		}
	}
	firstFuture := slices.IndexFunc(files, func(f backuppolicy.File) bool { return f.Time.After(now) })
	if firstFuture >= 0 {
		files = slices.Concat(files[firstFuture:], files[:firstFuture])
	}
	return files, nil
}

// prune deletes the backups that the schedule no longer retains, except for those with key versions that are missing
// from the newest one. It records those versions for the status.
func (b *Manager) prune(ctx context.Context, member string, now time.Time) error {
	files, err := b.listFiles(member, now)
	if err != nil {
		return err
	}
	deletable := b.pruner.Deletable(ctx, b.schedule.Dir, files, b.schedule.retention())
	b.recordMachine(b.node.ID(), machineReport{b.machine, b.pruner.Missing})
	for _, f := range deletable {
		if err := os.Remove(b.path(f.Name)); err != nil {
			return err
		}
	}
	return nil
}
