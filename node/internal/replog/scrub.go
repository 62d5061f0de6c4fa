package replog

import (
	"context"
	"errors"
	"fmt"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/internal/system/uncached"
)

// This file scrubs the stores of a running node: it reads them from the disk, and repairs damage from the state in
// memory. The stores must be on disk, and only one scrub may run at a time.

// SnapshotFailed returns a channel that receives a value when the newest snapshot cannot be opened, or fails
// [Raft.CheckSnapshot]. No member can be sent that snapshot until [Raft.ScrubSnapshot] has replaced it.
func (l *Raft) SnapshotFailed() <-chan struct{} { return l.stores.snapshots.files.failed }

// CheckSnapshot returns the size of the newest snapshot, and an error if its files are missing or have changed. It
// does not read the state, so its cost is constant.
func (l *Raft) CheckSnapshot(ctx context.Context) (size int64, err error) {
	if err = l.stores.snapshots.files.verify(ctx, false /* readState */); err != nil {
		l.stores.snapshots.files.signalFailure()
	}
	return l.stores.snapshots.newestInfo().size, err
}

// ScrubSnapshot returns any damage in the newest snapshot, and reports whether it has written a new snapshot instead.
func (l *Raft) ScrubSnapshot(ctx context.Context) (repaired bool, damage error) {
	if damage = l.stores.snapshots.files.verify(ctx, true /* readState */); damage == nil || ctx.Err() != nil {
		return false, damage
	}
	return l.rewriteSnapshot() == nil, damage
}

// rewriteSnapshot replaces the newest snapshot, even if no entry has been applied since.
func (l *Raft) rewriteSnapshot() error {
	state, err := l.config.Machine.Snapshot()
	if err != nil {
		return err
	}
	meta := l.stores.snapshots.verifiedMeta
	if err := l.TakeSnapshot(); !errors.Is(err, raft.ErrNothingNewToSnapshot) || meta == nil {
		return err
	}
	// Raft had applied nothing even after state was captured, so state is that of the snapshot at the start.
	return l.stores.snapshots.write(meta, state)
}

// ScrubLog returns any damage in the log's file, without stopping the log. It repairs entries that have been applied,
// by taking a snapshot and discarding the log up to the last damaged one. It cannot repair the structure of the file,
// on which bbolt relies in order to delete anything.
func (l *Raft) ScrubLog(ctx context.Context) (repaired bool, damage error) {
	lastDamaged, err := l.scanLog(ctx)
	if err != nil {
		return false, fmt.Errorf("%s is damaged or unreadable: %w", l.stores.logPath, err)
	}
	if lastDamaged == 0 {
		return false, nil
	}
	damage = fmt.Errorf("%s is damaged at entry %d", l.stores.logPath, lastDamaged)
	if l.rewriteSnapshot() != nil || l.stores.snapshots.newestInfo().index < lastDamaged {
		return false, damage
	}
	// Compaction would retain the entry, and the log would stop as soon as another member needs it.
	first, _ := l.repairLog.FirstIndex()
	for index := first + compactBatchSize; first > 0 && index < lastDamaged; index += compactBatchSize {
		l.repairLog.discardPrefix(index)
	}
	l.repairLog.discardPrefix(lastDamaged)
	return l.repairLog.discardThrough.Load() == 0, damage
}

// scanLog runs a [logScan]. It blocks Raft's writes only while it repeats a step that appears to have found damage.
func (l *Raft) scanLog(ctx context.Context) (lastDamaged uint64, err error) {
	file, err := uncached.Open(ctx, l.stores.logPath)
	if err != nil {
		return 0, err
	}
	defer file.Close()
	owner := l.config.ID + " " + l.config.ClusterID
	scan := logScan{file: file, snapshots: l.stores.snapshots, owner: owner, applied: l.AppliedIndex()}
	for {
		next, err := scan.step()
		if (err != nil && !errors.Is(err, errBatchDone)) || next.lastDamaged != scan.lastDamaged {
			l.repairLog.lock <- struct{}{}
			next, err = scan.step()
			l.repairLog.lock.Release()
		}
		if scan = next; !errors.Is(err, errBatchDone) {
			return scan.lastDamaged, err
		}
	}
}
