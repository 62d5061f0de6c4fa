package cause

// Causes that concern a ceremony.
const (
	// ceremony: it has too few approvals.
	CeremonyUnapproved Kind = "ceremony_unapproved"
	// ceremony: it is open, and blocks the request.
	CeremonyConflicts Kind = "ceremony_conflicts"
)
