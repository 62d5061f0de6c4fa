package cause

// Causes that concern the restore of a cluster.
const (
	AccessNotReinstated  Kind = "access_not_reinstated"  // the restore did not reinstate some access
	BackupDKEKExposed    Kind = "backup_dkek_exposed"    // the DKEK of a rehearsed backup may be exposed
	BackupMissedByNew    Kind = "backup_missed_by_new"   // a new cluster was restored without a newer backup
	ClusterHasLeader     Kind = "cluster_has_leader"     // a working cluster cannot be restored
	DeletionsResume      Kind = "deletions_resume"       // the restored state has pending deletions
	DeviceNotRestored    Kind = "device_not_restored"    // node: the restore does not repair its device
	DeviceUnconfirmed    Kind = "device_unconfirmed"     // node: its device is not known to be usable
	HostKeyMissing       Kind = "host_key_missing"       // the host's data needs a version that would be lost
	HostKeyNotEnabled    Kind = "host_key_not_enabled"   // the host's data needs a version that is not enabled
	HostNotRolledBack    Kind = "host_not_rolled_back"   // the host program's log has not been restored
	HostRestoreCutShort  Kind = "host_restore_cut_short" // a restore on a host's log ended before all nodes entered
	MajorityLost         Kind = "majority_lost"          // too many members are lost to form a quorum
	NewNodeNoScratch     Kind = "new_node_no_scratch"    // a new node has no scratch device
	NodeOfOldCluster     Kind = "node_of_old_cluster"    // a new cluster's node was set up for an existing one
	NodesNotHeld         Kind = "nodes_not_held"         // the nodes do not accept another restore
	OldRecoveryPlan      Kind = "old_recovery_plan"      // an older release created the recovery plan
	OtherRestoreApproved Kind = "other_restore_approved" // plan: the caller approved it with other options
	RemovedKeyReturns    Kind = "removed_key_returns"    // a new cluster would trust a removed key
	RestoreCutShort      Kind = "restore_cut_short"      // a restore ended before all nodes had switched
	RestoreWithoutShares Kind = "restore_without_shares" // too few shares remain to provision a device
	TheftNotRestored     Kind = "theft_not_restored"     // quoted member: the restore did not treat it as stolen
	VersionsOnlyInFile   Kind = "versions_only_in_file"  // file: it has versions that the restore omits
	VersionsQuarantined  Kind = "versions_quarantined"   // a device has versions that were not restored
)
