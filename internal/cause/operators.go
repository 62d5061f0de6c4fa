package cause

// Causes that concern operators, their cluster files, and the access that they grant.
const (
	ActivityUnknown      Kind = "activity_unknown"        // not all of an operator's changes can be listed
	ApproverKeyDiffers   Kind = "approver_key_differs"    // an approver has another fingerprint
	ApproverNotFound     Kind = "approver_not_found"      // no operator or approver has that name
	ApproverStillListed  Kind = "approver_still_listed"   // a rule lists a removed approver
	ApproversAllNeeded   Kind = "approvers_all_needed"    // approver: a removal leaves a rule no spare approver
	ApproversLost        Kind = "approvers_lost"          // too few of a rule's approvers remain
	AuthKeyUnsupported   Kind = "auth_key_unsupported"    // a private key's type cannot authenticate a caller
	ChangeLocksKey       Kind = "change_locks_key"        // a change would make a rule impossible to satisfy
	ChangesOmitted       Kind = "changes_omitted"         // a list omits some of an operator's changes
	ChangesUnrecorded    Kind = "changes_unrecorded"      // an operator's older changes are not recorded
	ClientKeysOmitted    Kind = "client_keys_omitted"     // fingerprint: more keys list a removed client
	ClientStillListed    Kind = "client_still_listed"     // fingerprint: a key lists a removed client
	ClientToRemoveAbsent Kind = "client_to_remove_absent" // no client has the name of one that is to be removed
	ClusterFileCopied    Kind = "cluster_file_copied"     // a private copy has replaced a link to the file
	ClusterFileOutdated  Kind = "cluster_file_outdated"   // the cluster file may be out of date
	KeyWithoutClient     Kind = "key_without_client"      // a key's only client is removed
	MemberListOlder      Kind = "member_list_older"       // the nodes have an older list than the cluster file
	MemberNotListed      Kind = "member_not_listed"       // the cluster does not list a pinned member
	MembersUnaccepted    Kind = "members_unaccepted"      // the operator has not accepted new members
	PinnedMemberGone     Kind = "pinned_member_gone"      // a node reports that a pinned member has left
	RuleBypassable       Kind = "rule_bypassable"         // approvals: fewer operators can export the DKEK
	RuleUnsatisfiable    Kind = "rule_unsatisfiable"      // a new rule has too few approvers
	SingleApproval       Kind = "single_approval"         // dual control requires only one approval
	SuccessorKeyReused   Kind = "successor_key_reused"    // a successor has the key of the operator who leaves
)
