package cause

// Causes that concern a node.
const (
	NodeEmptied Kind = "node_emptied" // node: the member's data directory may have been emptied
	// The request cannot succeed while a member is down.
	MembersMayBeDown Kind = "members_may_be_down"
	// node: it may have keys that the cluster does not.
	NodeDiverged Kind = "node_diverged"
	// The state from before a host program's rollback is only in memory.
	PreviousStateUnsaved Kind = "previous_state_unsaved"
	// The host program's state belongs to another cluster.
	HostStateForeign Kind = "host_state_foreign"
	// The cluster's time is ahead of most members' clocks.
	ClusterTimeAhead Kind = "cluster_time_ahead"
	// Some members do not support the requested command version.
	MembersOutdated Kind = "members_outdated"
	// Some members do not support the command version that a cluster reaches by itself.
	MembersBelowFloor Kind = "members_below_floor"
	// The node's Raft log cannot be opened.
	LogUnusable Kind = "log_unusable"
	// node: a different node key is served at its address.
	OtherNodeAtAddress Kind = "other_node_at_address"
	// replacement, node: the node is still a member, although it was replaced.
	NodeReplaced Kind = "node_replaced"
	// A reseal has skipped a damaged file.
	FileStillDamaged Kind = "file_still_damaged"
	// node: it has the name or address of a node that is to join.
	MemberExists Kind = "member_exists"
	// node: its device has the last copy of some keys.
	RemovesLastCopy Kind = "removes_last_copy"
	// version: accepting a loss under dual control requires that command version.
	LossNeedsUpgrade Kind = "loss_needs_upgrade"
	// node: its removal causes a loss that operators may accept.
	RemovalHasLoss Kind = "removal_has_loss"
	// Without the member that is to be removed, too few voters would respond.
	RemovalLosesQuorum Kind = "removal_loses_quorum"
	// A restore omits changes that the host program's log has.
	HostStateOmitted Kind = "host_state_omitted"
	// The node's list of clients, which a restore uses, is unreadable.
	KnownClientsLost Kind = "known_clients_lost"
	// A blank node was set up with operators that the restored cluster never had.
	SetupOperatorsUnknown Kind = "setup_operators_unknown"
	// This node is no longer a member.
	NodeWasRemoved Kind = "node_was_removed"
	// A quorum continues without the restore that this node has installed.
	RestoreAbandoned Kind = "restore_abandoned"
	// The node waits for its seal secret at each start.
	SealIsPrompted Kind = "seal_is_prompted"
	// The node waits for its PIN at each start.
	PINIsPrompted Kind = "pin_is_prompted"
	// This node has started without its seal secret or PIN.
	StartsSealed Kind = "starts_sealed"
	// A secret is not the seal secret of an unsealed node.
	SealSecretDiffers Kind = "seal_secret_differs"
	// A change of the seal secret was interrupted.
	ResealUnfinished Kind = "reseal_unfinished"
)
