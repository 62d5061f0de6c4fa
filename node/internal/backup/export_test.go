package backup

// For the tests that need a cluster, and so cannot be in this package.
var (
	RecordOf   = recordOf
	Before     = (*Record).before
	ForMembers = (*Record).forMembers
	WriteFile  = (*Backups).writeFile
	Prune      = (*Backups).prune
)
