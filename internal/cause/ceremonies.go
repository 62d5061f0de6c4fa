package cause

// Causes that concern a ceremony.
const (
	// ceremony: it has too few approvals.
	CeremonyUnapproved Kind = "ceremony_unapproved"
	// ceremony: it is open, and blocks the request.
	CeremonyConflicts Kind = "ceremony_conflicts"
	// The node has no plan with the ID.
	PlanNotOnNode Kind = "plan_not_on_node"
	// ceremony: another node writes the requested file.
	WriterIsOtherNode Kind = "writer_is_other_node"
	// The node waits for its share file to be saved.
	ShareFileUnsaved Kind = "share_file_unsaved"
	// node: no ceremony imports a DKEK from share files there.
	NoImportOpen Kind = "no_import_open"
	// node: no ceremony reshares from share files there.
	NoReshareOpen Kind = "no_reshare_open"
	// ceremony: the node has the shares that it needs.
	SharesEntered Kind = "shares_entered"
	// ceremony: it is a drill at the same node.
	DrillAlreadyOpen Kind = "drill_already_open"
	// The node waits for escrow files to be saved.
	EscrowFilesUnsaved Kind = "escrow_files_unsaved"
	// A reason contains the marker that once accepted an outage.
	OutageInReason Kind = "outage_in_reason"
	// A reason contains the marker that once declared a device not lost.
	NotLostInReason Kind = "not_lost_in_reason"
	// ceremony: it must end before another one can accept the outage.
	OutageWhileOpen Kind = "outage_while_open"
	// The node waits for share files.
	ShareFilesAwaited Kind = "share_files_awaited"
	// ceremony: it is a scheduled drill at a node that does not respond.
	DrillNodeDown Kind = "drill_node_down"
	// A drill is due.
	DrillDue Kind = "drill_due"
	// A drill is due, and some nodes have failed to open one.
	DrillCannotOpen Kind = "drill_cannot_open"
)
