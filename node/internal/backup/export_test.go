package backup

// For the tests that need a cluster, and so cannot be in this package.
var (
	RecordOf   = recordOf
	Before     = (*Record).urgentChanges
	ForMembers = (*Record).forMembers
	WriteFile  = (*Manager).writeFile
	Prune      = (*Manager).prune
)

// SetOffsitePosition loads the node's record of the off-site backup, and changes its incarnation and log index.
func (b *Manager) SetOffsitePosition(incarnation, index uint64) error {
	err := b.offsite.Load()
	b.offsite.Update(func(r *offsiteRecords) bool {
		r.Record.Incarnation, r.Record.Index = incarnation, index
		return false
	})
	return err
}

// SentRecord is the file backup-offsite as release 0.6.0 stores it, and the response to backup.offsite.
type SentRecord = sentRecord
