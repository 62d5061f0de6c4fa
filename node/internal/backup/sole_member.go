package backup

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// No peer corrects a sole member whose data directory is replaced by an earlier copy. Only its backups can then
// restore the later keys, and reveal that they are missing.

const (
	// finalBackupTimeout limits how long a backup may delay a stop.
	finalBackupTimeout = 10 * time.Second
	// startCheckDelay ensures that the first file after a start is named later than the last one before the stop. Names
	// have a resolution of one second, and [Manager.writeLocalState] may choose the next second.
	startCheckDelay = 2 * time.Second
)

// WriteFinalBackup backs up the changes that are still waiting for the schedule, if this node is the only member. The
// caller must have closed the log. A failure is only logged, because the log has those changes.
//
// WriteFinalBackup returns after finalBackupTimeout, or when ctx is done. File operations cannot be cancelled, so the
// write may then continue in the background. An unfinished file never gets the name of a backup.
func (b *Manager) WriteFinalBackup(ctx context.Context) {
	n, view := b.node, b.node.View()
	self, isMember := view.Member(n.ID())
	isSoleMember := isMember && view.Count(fsm.TableMembers) == 1
	isStateTrusted := n.ConfirmedSinceStart() && n.FencedErr() == nil && n.Err() == nil
	if b.Dir() == "" || !isSoleMember || !isStateTrusted {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, finalBackupTimeout)
	defer cancel()
	result := make(chan error, 1)
	go func() {
		if b.dirLock.Acquire(ctx) == nil {
			defer b.dirLock.Release()
			result <- b.writeLocalState(self.Name, n.AgreedTime())
		}
	}()
	var err error
	select {
	case err = <-result:
	case <-ctx.Done():
		err = ctx.Err()
	}
	if err != nil {
		n.Logger().Warn("backup: the latest changes could not be backed up before the stop", "reason", err)
	}
}

// checkDirAfterStart runs the schedule as soon as a sole member has started, if the directory has a backup of it. If
// the state differs from that backup, a new one is written at once. Pruning compares the two, and reports the key
// versions that the state is missing.
func (b *Manager) checkDirAfterStart(ctx context.Context) {
	for wait.Sleep(ctx, startCheckDelay) && b.node.View().Count(fsm.TableMembers) <= 1 {
		if !b.node.ConfirmedSinceStart() {
			continue
		}
		if hasFile := b.skipDelay(ctx); hasFile {
			b.runSchedule(ctx)
		}
		return
	}
}

// skipDelay lets the next backup follow the last file without the usual delay. It returns false if there is no file.
func (b *Manager) skipDelay(ctx context.Context) (hasFile bool) {
	self, isMember := b.node.View().Member(b.node.ID())
	if !isMember || b.dirLock.Acquire(ctx) != nil {
		return false
	}
	defer b.dirLock.Release()
	files, _ := b.listFiles(self.Name, b.node.AgreedTime()) // the schedule reports an unreadable directory
	if len(files) == 0 {
		return false
	}
	b.verifyAndRecordFile(files[len(files)-1].Name)
	b.last.delay = time.Second // within the same second, the new file would replace the last one
	return true
}
