package backup

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// RecordForTest returns the record of a backup that a member has taken of view.
func RecordForTest(view *fsm.View, by dkek.NodeID) *Record { return recordOf(view, by, 0) }

// UrgentChangesForTest returns the changes since r that call for a new backup.
func UrgentChangesForTest(r *Record, view *fsm.View) []string { return r.urgentChanges(view) }

// WriteFileForTest writes a scheduled backup.
func WriteFileForTest(ctx context.Context, b *Manager, member string, now time.Time) error {
	return b.writeFile(ctx, member, now)
}

// PruneForTest deletes the scheduled backups that are no longer retained.
func PruneForTest(b *Manager, member string, now time.Time) error {
	return b.prune(context.Background(), member, now)
}

// SetOffsitePositionForTest loads the node's record of the off-site backup, and changes its incarnation and log index.
func SetOffsitePositionForTest(b *Manager, incarnation, index uint64) error {
	err := b.offsite.Load()
	b.offsite.Update(func(r *offsiteRecords) bool {
		r.Record.Incarnation, r.Record.Index = incarnation, index
		return false
	})
	return err
}

// SentRecordForTest is the file backup-offsite as release 0.6.0 stores it, and the response to backup.offsite.
type SentRecordForTest = sentRecord
