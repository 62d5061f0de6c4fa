package cause

// Causes that concern the operators and the policy.
const (
	OneApproval          Kind = "one_approval"           // ceremonies require only one approval
	NoDualControl        Kind = "no_dual_control"        // dual control is off
	FewApprovals         Kind = "few_approvals"          // number: the policy should require more approvals
	NoSpareOperator      Kind = "no_spare_operator"      // every operator must approve
	AuditOptional        Kind = "audit_optional"         // the policy does not require auditing
	ApproverLapsed       Kind = "approver_lapsed"        // too many of a key's approvers have expired
	ClientApproverGone   Kind = "client_approver_gone"   // a key's approvers include removed clients
	OperatorApproverGone Kind = "operator_approver_gone" // a key's approvers include removed operators
	NoRequester          Kind = "no_requester"           // every operator is needed as a key's approver
	MoreRules            Kind = "more_rules"             // a warning lists only some of the rules
	NoSpareApprover      Kind = "no_spare_approver"      // all of a key's approvers must sign
	RuleAbovePolicy      Kind = "rule_above_policy"      // approvals: a rule is stricter than the policy
	RuleTooStrict        Kind = "rule_too_strict"        // policy, rule: the rule requires more approvals
	RuleNeedsOperators   Kind = "rule_needs_operators"   // policy, operators, rule: operators are missing too
	PlanStopped          Kind = "plan_stopped"           // a plan has stopped half way
)

// Causes that concern the replacement of the DKEK.
const (
	NewDKEKUntested     Kind = "new_dkek_untested"      // the shares of a new DKEK await their drill
	RewrapDue           Kind = "rewrap_due"             // the keys still depend on the former DKEK
	FormerDKEKHeld      Kind = "former_dkek_held"       // the nodes still hold the former DKEK
	RefillDue           Kind = "refill_due"             // devices still have the former DKEK
	RefillOutage        Kind = "refill_outage"          // a refill would interrupt the use of some keys
	DeviceBroken        Kind = "device_broken"          // node: its device cannot receive a DKEK
	RefillMemberDown    Kind = "refill_member_down"     // a member that needs a refill is down
	RefillDeviceBlank   Kind = "refill_device_blank"    // node: its device has no DKEK at all
	RefilledDeviceDown  Kind = "refilled_device_down"   // node: its refilled device does not work
	KeysNotLoaded       Kind = "keys_not_loaded"        // node: its device has failed to load keys
	RefillLosesKeys     Kind = "refill_loses_keys"      // node: only its device can load some keys
	RemovalBeforeRewrap Kind = "removal_before_rewrap"  // a removal would lose the former DKEK
	EscrowDue           Kind = "escrow_due"             // only the former DKEK has an escrow
	NoBackupBeforeRekey Kind = "no_backup_before_rekey" // no backup protects against a faulty rewrap
	OnlyFormerFiles     Kind = "only_former_files"      // a refill would outdate all escrow files
	BackupNeeded        Kind = "backup_needed"          // no known backup is under the right DKEK
	BackupNeedsRewrap   Kind = "backup_needs_rewrap"    // a new backup would be under the former DKEK
	DKEKMayBeStolen     Kind = "dkek_may_be_stolen"     // KCV: a precaution delays the next rekey
	FetcherBehind       Kind = "fetcher_behind"         // a fetcher has no backup under the new DKEK
)

// Causes that concern the shares of the DKEK, and the backups that it decrypts.
const (
	SharesOutdated    Kind = "shares_outdated"      // the shares should be renewed
	DrillHoldersDown  Kind = "drill_holders_down"   // holders of untested shares do not respond
	DrillDueAtNode    Kind = "drill_due_at_node"    // node: it has yet to test its new share
	DrillDueAtNodes   Kind = "drill_due_at_nodes"   // nodes: they have yet to test their new shares
	TooFewHoldersLeft Kind = "too_few_holders_left" // a removal would leave too few shares
	ShareToRevoke     Kind = "share_to_revoke"      // somebody should no longer have an escrow share
	RecoverByShares   Kind = "recover_by_shares"    // the nodes have enough shares
	RecoverByReshare  Kind = "recover_by_reshare"   // files can replace the lost shares
	RecoverNewKeys    Kind = "recover_new_keys"     // KCV, versions: only the new DKEK's keys can be saved
	RecoverOldKeys    Kind = "recover_old_keys"     // the former DKEK's files and a backup save the keys
	NoEscrow          Kind = "no_escrow"            // only the nodes have shares
	BackupOverdue     Kind = "backup_overdue"       // key versions have been without a backup for long
	FetcherOverdue    Kind = "fetcher_overdue"      // a fetcher has stored no recent backup
	QuarantineAtRisk  Kind = "quarantine_at_risk"   // a step removes the last copy of quarantined keys
)

// Causes that concern the settings of a node that is prepared to join.
const (
	JoinerWeaker      Kind = "joiner_weaker"       // nodes: their settings are weaker than the members'
	JoinerHasSoftware Kind = "joiner_has_software" // the members have hardware, but the node does not
	RestoredWeaker    Kind = "restored_weaker"     // the settings are weaker than those in a backup
	JoinerRestarts    Kind = "joiner_restarts"     // nodes: a restart undoes their preparation
	JoinerAttended    Kind = "joiner_attended"     // the node needs a person at each start
)
