package cause

// Causes that concern the DKEK and its shares.
const (
	// The request would create a DKEK, but the cluster has one.
	DKEKExists Kind = "dkek_exists"
	// A reshare cannot rely on the approval of the provision that preceded it.
	ReshareUnapproved Kind = "reshare_unapproved"
	// The request must wait until a rekey has been run or finished.
	RekeyDue Kind = "rekey_due"
	// The request must wait until the DKEK has new shares.
	ReshareDue Kind = "reshare_due"
	// Without the member that is to be removed, too few shares would remain.
	HolderNeeded Kind = "holder_needed"
	// A backup's keys need a DKEK that has been retired.
	BackupPredatesRekey Kind = "backup_predates_rekey"
	// A former DKEK is yet to be retired.
	RetirementDue Kind = "retirement_due"
	// A member still has its share of a retired DKEK.
	FormerShareUnerased Kind = "former_share_unerased"
	// node: it has not verified the shares itself.
	SharesUntested Kind = "shares_untested"
	// A drill of new shares requires holders that do not respond.
	NewHoldersUnavailable Kind = "new_holders_unavailable"
	// node: it is a member, but holds no share.
	HoldersAmbiguous Kind = "holders_ambiguous"
	// Too few holders of the former DKEK respond for a provision.
	FormerHoldersDown Kind = "former_holders_down"
	// People have escrow files of the former DKEK only.
	EscrowOutdated Kind = "escrow_outdated"
	// A rekey requires a holder that does not respond, or has no share.
	HolderUnavailable Kind = "holder_unavailable"
	// No nodes can be chosen automatically to rewrap the keys.
	RewrapHostsMissing Kind = "rewrap_hosts_missing"
	// file: it is the saved copy of a damaged record of reported shares.
	ReportedFileDamaged Kind = "reported_file_damaged"
	// One of this node's shares cannot be read.
	ShareUnusable Kind = "share_unusable"
	// The DKEK is neither stored nor in escrow.
	DKEKOnlyInMemory Kind = "dkek_only_in_memory"
)
