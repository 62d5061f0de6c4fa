package backup

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/node/cluster/backuppolicy"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A Schedule specifies where and how often a node writes backups. If Dir is empty, there are no
// scheduled backups. See [backuppolicy.Retention] for how Every and Keep determine which files are
// retained.
type Schedule struct {
	Dir   string
	Every time.Duration // the interval between backups if nothing changes
	Keep  int           // how many of those periodic backups are retained
}

func (s Schedule) retention() backuppolicy.Retention {
	return backuppolicy.Retention{Interval: s.Every, Keep: s.Keep}
}

// lastFile caches the properties of the scheduled backup that this node most recently wrote or verified.
type lastFile struct {
	name   string
	record *Record
	digest dkek.Hash     // hash of the state in the backup, for detecting changes
	delay  time.Duration // the age that the file must reach before an ordinary change causes another backup
}

// runSchedule makes one pass of the schedule and stores its result for [Manager.LastError]. Of
// consecutive failures, it logs only the first. It does nothing until a quorum has confirmed the node's
// state.
func (b *Manager) runSchedule(ctx context.Context) {
	if !b.node.ConfirmedSinceStart() {
		return
	}
	if b.Dir() == "" { // the default schedule does not apply, or no longer does
		b.setLastError(b.node.ID(), "")
		return
	}
	// A fenced node has been declared lost by a recovery. Its new files would displace older ones, and could
	// be mistaken for backups of the recovered cluster.
	if b.node.FencedErr() != nil {
		return
	}
	if b.dirLock.Acquire(ctx) != nil {
		return
	}
	defer b.dirLock.Release()

	lastError := ""
	if err := b.writeIfDue(ctx); err != nil && ctx.Err() == nil {
		lastError = err.Error()
		if b.LastError(b.node.ID()) == "" {
			b.node.Logger().Error("backup: a scheduled backup failed, will retry", "reason", err)
		}
	}
	b.setLastError(b.node.ID(), lastError)
	b.published.Store(new(b.last))
}

// writeIfDue writes a backup if one is due, and deletes those that are no longer retained.
func (b *Manager) writeIfDue(ctx context.Context) error {
	now, _ := b.node.AwaitAgreedTime(ctx) // without a majority, there is no better time than this
	view := b.node.View()
	self, ok := view.Member(b.node.ID())
	if !ok {
		return nil
	}
	_, statErr := os.Stat(b.schedule.Dir)
	if err := os.MkdirAll(b.schedule.Dir, 0o700); err != nil {
		return err
	}
	if errors.Is(statErr, os.ErrNotExist) {
		b.node.Logger().Warn("backup: created the backup directory, which did not exist; "+
			"if it belongs on another file system, check that this is mounted", "dir", b.schedule.Dir)
	}
	writeErr := b.writeSurvivorBackup(self.Name, now)
	files, err := b.listFiles(self.Name, now)
	if err != nil {
		return err
	}

	if writeErr == nil && b.isDue(view, files, now) {
		writeErr = b.writeFile(ctx, self.Name, now)
	}
	if writeErr != nil && len(files) > 0 {
		newest := b.verifyAndRecordFile(files[len(files)-1].Name)
		if newest == nil {
			return writeErr // the newest file is damaged too, so the older ones must not be pruned
		}
	}
	pruneErr := b.prune(ctx, self.Name, now) // prune even after a failure, since the disk may be full
	return errors.Join(writeErr, pruneErr)
}

// isDue reports whether a backup should be written now: the schedule requires one, the last of files is
// damaged, or view has changed since that file. Most changes wait until the file is [backuppolicy.Delay]
// old. files must be sorted oldest first.
//
// Unless the schedule requires a backup, isDue loads the last file into b.last.
func (b *Manager) isDue(view *fsm.View, files []backuppolicy.File, now time.Time) bool {
	if b.schedule.retention().IsDue(files, now) { // always true if there are no files
		return true
	}
	last := files[len(files)-1]
	r := b.verifyAndRecordFile(last.Name)
	if r == nil {
		return true
	}
	// A few rare changes, such as a new member or a rekey, would impair a restore from the file. The cluster
	// status warns of them until a backup has them, so they do not wait for the delay.
	isUrgent := len(r.missingMembers(view)) > 0 || len(r.urgentChanges(view)) > 0
	// After a clock was corrected, last may not be the file that was written last.
	followsLast := func(f backuppolicy.File) bool {
		return f.Incarnation == last.Incarnation && f.Index > last.Index && f.Index <= view.Index()
	}
	isUrgent = isUrgent || slices.ContainsFunc(files, followsLast)
	protective := b.protectiveIndex.Load()
	predatesProtective := last.Index < protective && protective <= view.Index()
	mayWrite := predatesProtective || now.Sub(last.Time) >= b.last.delay
	return isUrgent || (mayWrite && b.last.digest != view.BackupDigest())
}

// verifyAndRecordFile verifies a backup file and returns its record, or nil if the file is unreadable or invalid.
// It caches a valid file in b.last, so that it is not read on every pass. It also passes the record to
// [Manager.recordNewest], which tracks the newest backup that this node knows of.
func (b *Manager) verifyAndRecordFile(name string) *Record {
	if b.last.name == name {
		return b.last.record
	}
	in, err := os.Open(b.path(name))
	if err != nil {
		return nil
	}
	defer in.Close()
	summary, err := fsm.VerifyBackup(in)
	if err != nil {
		b.node.Logger().Warn("backup: the last scheduled backup cannot be restored, "+
			"will try to write a new one", "file", in.Name(), "reason", err)
		return nil
	}
	b.last = lastFile{name, recordOf(summary.State, summary.Node, summary.Time),
		summary.State.BackupDigest(), backuppolicy.Delay(summary.State)}
	if b.isPlausible(b.last.record) { // not ahead of this node's state or clock
		b.recordNewest(b.last.record)
	}
	return b.last.record
}

// writeFile writes a backup of the latest state, which requires a quorum.
func (b *Manager) writeFile(ctx context.Context, member string, now time.Time) error {
	ctx, cancel := context.WithTimeout(ctx, local.ProposeTimeout)
	defer cancel()
	view, err := b.node.LatestView(ctx)
	if err != nil {
		return err
	}
	return b.storeFile(view, member, now, b.node.AgreedTime())
}

// storeFile writes a backup of view that is dated at created, to a file that is named after nameTime. The file gets
// its final name only after it has been read back and verified.
func (b *Manager) storeFile(view *fsm.View, member string, nameTime, created time.Time) error {
	if err := b.checkSpace(view); err != nil {
		return err
	}

	name := b.fileName(member, nameTime)
	path := b.path(name)
	tempName := "." + b.fileNamePrefix(member) + "new"
	temp, err := atomicfile.Create(path, atomicfile.Options{Mode: 0o600, TempName: tempName})
	if err != nil {
		return err
	}
	defer temp.Discard()
	buffered := bufio.NewWriter(temp)
	record, err := b.write(buffered, view, created)
	if err != nil {
		return err
	}
	if err := buffered.Flush(); err != nil {
		return err
	}
	if err := temp.Finish(); err != nil {
		return err
	}
	if err := verifyFile(temp.Name()); err != nil {
		return err
	}

	if err := temp.Commit(); err != nil {
		return err
	}
	if err := atomicfile.SyncDir(b.schedule.Dir); err != nil {
		return err
	}
	b.last = lastFile{name, record, view.BackupDigest(), backuppolicy.Delay(view)}
	b.recordNewest(record)
	b.node.Logger().Info("backup: written and verified", "file", path, "index", record.Index)
	return nil
}

func verifyFile(path string) error {
	in, err := os.Open(path)
	if err != nil {
		return err
	}
	defer in.Close()
	_, err = fsm.VerifyBackup(in)
	return err
}

// checkSpace returns an error if a backup of view would leave too little free space on the disk, which
// may also hold the Raft log.
func (b *Manager) checkSpace(view *fsm.View) error {
	size, err := view.Snapshot().WriteTo(io.Discard)
	if err != nil {
		return err
	}
	if disk := datadir.DiskUsage(b.schedule.Dir); datadir.CheckSpace(disk, "a backup", size) != nil {
		return fmt.Errorf("not enough disk space in %s: %d KiB free, but the backup requires %d KiB plus a reserve: "+
			"free some space on that disk",
			b.schedule.Dir, disk.Free>>10, size>>10)
	}
	return nil
}
