package backup

// For the tests that need a cluster, and so cannot be in this package.
var (
	RecordOf   = recordOf
	Before     = (*Record).urgentChanges
	ForMembers = (*Record).forMembers
	WriteFile  = (*Manager).writeFile
	Prune      = (*Manager).prune
)

// SetOffsiteIndex loads the node's record of the off-site backup, and changes its log index.
func (b *Manager) SetOffsiteIndex(index uint64) error {
	err := b.offsite.Load()
	b.offsite.Update(func(r *sentRecord) bool { r.Record.Index = index; return false })
	return err
}
