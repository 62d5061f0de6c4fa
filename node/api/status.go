package api

import "time"

// Status is one node's view of the cluster and of itself. It is available even without a quorum.
type Status struct {
	Cluster Cluster `json:"cluster"`
	// Node describes the responding node.
	Node NodeStatus `json:"node"`
	// Leader is the leader's node ID, or empty if no leader is known.
	Leader string `json:"leader,omitempty"`
	// HostLog describes the log of the host programs that embed the nodes. It is omitted if the nodes have
	// their own log.
	HostLog *HostLog `json:"host_log,omitempty"`
	// Quorum is true if the node is in contact with a majority of voters, and no majority has reported being
	// unable to write. If the nodes use a host program's log, the node embedded in that log's leader must also
	// respond.
	Quorum bool `json:"quorum"`
	// StateAgeSeconds is the time since the node was last in contact with a quorum, or -1 if it never was.
	StateAgeSeconds float64 `json:"state_age_seconds"`
	// LogTime is the time of the newest command, according to the clock of the leader at that time. It is set
	// back after most clocks were ahead.
	LogTime time.Time `json:"log_time"`
	// UpgradeTo is a newer command version that every member supports, but that the operators have not yet enabled.
	UpgradeTo uint64 `json:"upgrade_to,omitempty"`
	// CommandVersion is the newest command version that may be written. Up to version 14, it rises automatically once
	// every member supports the next version. Operators must enable later versions.
	CommandVersion uint64   `json:"command_version"`
	Members        []Member `json:"members"`
	DKEK           DKEK     `json:"dkek"`
	Devices        []Device `json:"devices"`
	// Operators is the number of operators.
	Operators int `json:"operators"`
	// Approvals is the number of operators who must approve a ceremony.
	Approvals int `json:"approvals"`
	// Keys counts the keys, and their versions by condition.
	Keys KeyCounts `json:"keys"`
	// Ceremonies lists the open ceremonies.
	Ceremonies []Ceremony `json:"ceremonies,omitempty"`
	// CanLose reports how many further losses the cluster can tolerate before a key may become unrecoverable.
	CanLose CanLose `json:"can_lose"`
	// Restore reports whether a blank device could be provisioned now.
	Restore Restore `json:"restore"`
	// Drills describes the last successful drill and the drill schedule.
	Drills *Drills `json:"drills,omitempty"`
	// Backup is the newest backup known to the node. It is omitted if there is none.
	Backup *Backup `json:"backup,omitempty"`
	// Warnings are human-readable messages about conditions that need an operator's attention, most urgent first.
	Warnings []string `json:"warnings,omitempty"`
	// Topics contains a machine-readable category for each entry of Warnings, in the same order, such as
	// "quorum", "device" or "clock".
	Topics []Topic `json:"topics,omitempty"`
	// WarningCauses maps some entries of Warnings to a machine-readable cause: "backup_fails", "sink_fails",
	// "sink_missing", "jwks_fails", "seal_secret_weak" or "file_damaged".
	WarningCauses map[string]Cause `json:"warning_causes,omitzero"`
	// WarningMembers maps the entries of Warnings that another member reported about itself to that member's name.
	WarningMembers map[string]string `json:"warning_members,omitempty"`
	// Protections assesses each of the cluster's safeguards.
	Protections []Protection `json:"protections,omitempty"`
	// RefusedLogins describes the logins that this node has refused in the last ten minutes, with the reasons.
	// They are not reported as warnings, because anybody can cause them.
	RefusedLogins []string `json:"refused_logins,omitempty"`
	// KeyClasses reports which devices can use which key versions.
	KeyClasses []KeyClass `json:"key_classes,omitempty"`
	// Quarantine lists the key versions that exist only in the quarantine of devices.
	Quarantine []QuarantinedKeys `json:"quarantine,omitempty"`
	// BackupGap describes the key versions that are not in any backup. It is omitted if there are none.
	BackupGap *BackupGap `json:"backup_gap,omitempty"`
	// Offsite describes what could not be recovered if all nodes were lost.
	Offsite *Offsite `json:"offsite,omitempty"`
	// StoppedPlans are the plans that stopped partway.
	StoppedPlans []StoppedPlan `json:"stopped_plans,omitempty"`
	// RebuiltFrom are the IDs of the clusters that this cluster replaces, newest first. Client tokens that were
	// issued for those clusters can be valid in this one.
	RebuiltFrom []string `json:"rebuilt_from,omitempty"`
	// RequireAudit is true if the policy requires every node to have a required audit sink.
	RequireAudit bool `json:"require_audit,omitempty"`
	// Availability reports on which members applications can use keys.
	Availability *Availability `json:"availability,omitempty"`
}

// Backup is a backup that a member wrote on its schedule and verified, or sent completely to a
// caller. The nodes do not know whether the file still exists.
type Backup struct {
	// At is when the backup was created.
	At time.Time `json:"at"`
	// By is the name of the member that created the backup.
	By string `json:"by"`
	// Index is the index of the last log entry in the backup.
	Index uint64 `json:"index"`
	// Lacks are the names of the members that joined after the backup.
	Lacks []string `json:"lacks,omitempty"`
	// Before describes the later changes that make a new backup necessary, such as "the DKEK was made" or "a
	// rule was changed".
	Before []string `json:"before,omitempty"`
	// Unconfirmed is true if the backup was sent to a caller that does not confirm backups, so it may never have been
	// stored.
	Unconfirmed bool `json:"unconfirmed,omitempty"`
}

// BackupConfirmRequest confirms that the caller has stored and verified a backup.
type BackupConfirmRequest struct {
	// Index is the index of the last log entry in the backup.
	Index uint64 `json:"index"`
	// At is the creation time that the backup file records, to the millisecond.
	At time.Time `json:"at"`
	// HasMissingKeys is true if the caller also stores an older backup with key versions that are missing from this
	// one.
	HasMissingKeys bool `json:"has_missing_keys,omitempty"`
	// MissingKeys names those versions and their file. It is optional, and requires command version 15.
	MissingKeys string `json:"missing_keys,omitempty"`
}

// HostLog describes the replicated log of the host programs that embed the nodes. Embedded nodes can store their
// commands in that log instead of running Raft themselves. The host programs then decide which server is the leader.
type HostLog struct {
	// Leader is the name of the log's leader, even if that server has no node in this cluster. It is empty if
	// no leader is known.
	Leader string `json:"leader,omitempty"`
	// WithoutCustodian are the names of the log's servers that have no node in this cluster. While one of them
	// is the leader, the cluster accepts no changes.
	WithoutCustodian []string `json:"without_custodian,omitempty"`
	// Servers lists all servers of the log.
	Servers []HostServer `json:"servers,omitzero"`
	// Cluster is the ID of the cluster that was created in the log, if any.
	Cluster string `json:"cluster,omitempty"`
	// Incarnation is the incarnation of that cluster in the log.
	Incarnation uint64 `json:"incarnation,omitempty"`
	// RolledBack is true if the node has detected that the log was restored from a backup. It then refuses changes
	// until the cluster is restored.
	RolledBack bool `json:"rolled_back,omitempty"`
	// WrappingVersions lists the key versions, as NAME@N, that wrap the host program's data keys. It is reported only
	// for a restore or a set-up, and only if the program uses the Go package raftfsm.
	WrappingVersions []string `json:"wrapping_versions,omitempty"`
}

// HostServer is a server that replicates a host program's log.
type HostServer struct {
	// Name is the name of the server's node, or empty if the host program does not know it.
	Name string `json:"name"`
	// Voter is true if the server is a voting member.
	Voter bool `json:"voter"`
}

// Topic is the machine-readable category of a warning. It is stable even if the warning's wording changes.
type Topic string

// These are the topics of warnings. "The node" is the responding node, and [HostLog] describes the host log.
const (
	TopicStopped        Topic = "stopped"         // the node has stopped
	TopicRecord         Topic = "record"          // a local record of the node is damaged or contradicts the log
	TopicAudit          Topic = "audit"           // an audit sink of the node is failing or is missing records
	TopicQuorum         Topic = "quorum"          // the node is not in contact with a majority
	TopicLeader         Topic = "leader"          // the host log's leader has no node that responds
	TopicHost           Topic = "host"            // servers of the host log have no node in this cluster
	TopicRestored       Topic = "restored"        // the node's host program was restored from a backup
	TopicReach          Topic = "reach"           // members do not respond to the node
	TopicAddress        Topic = "address"         // no quorum, and members do not respond at their known addresses
	TopicDistance       Topic = "distance"        // round trips to members are too slow for the node's timeouts
	TopicSnapshot       Topic = "snapshot"        // a member is receiving a snapshot from the leader
	TopicRemoval        Topic = "removal"         // a member's server is missing from the host log
	TopicReplaced       Topic = "replaced"        // a member was replaced by another node and should be removed
	TopicSealed         Topic = "sealed"          // a member is missing a secret
	TopicUnready        Topic = "unready"         // a member cannot use keys for another reason
	TopicDisk           Topic = "disk"            // a member has too little free disk space, or a slow disk
	TopicDevice         Topic = "device"          // a device does not hold the DKEK or does not respond
	TopicShared         Topic = "shared"          // several members use the same device
	TopicLost           Topic = "lost"            // too few shares remain to reconstruct the DKEK
	TopicRestore        Topic = "restore"         // a blank device could not be provisioned now
	TopicMargin         Topic = "margin"          // the cluster cannot tolerate the loss of another node
	TopicClock          Topic = "clock"           // clocks disagree
	TopicCeremony       Topic = "ceremony"        // a node cannot perform its part of a ceremony
	TopicDrill          Topic = "drill"           // not all holders have proven the sharing
	TopicDrillDue       Topic = "drill_due"       // a scheduled drill waits for approvals, or is due and not open
	TopicReshare        Topic = "reshare"         // a reshare is due
	TopicCopies         Topic = "copies"          // keys are held by too few devices
	TopicWeakKeys       Topic = "weak_keys"       // keys are weak enough to be guessed
	TopicEscrow         Topic = "escrow"          // no escrow and no share files of the DKEK are known
	TopicBackup         Topic = "backup"          // the newest backup is stale or unconfirmed, or scheduled ones fail
	TopicRule           Topic = "rule"            // a key's approvers are no longer operators
	TopicKeyClients     Topic = "key_clients"     // keys are restricted to clients that no longer exist
	TopicClientEnd      Topic = "client_end"      // clients will expire soon or have just expired
	TopicLogin          Topic = "login"           // the node cannot fetch the keys of a JWT issuer
	TopicFormerOperator Topic = "former_operator" // clients or pending deletions of removed operators remain
	TopicCertificate    Topic = "certificate"     // the node's ordinary certificate is expiring or unusable
	TopicWeakness       Topic = "weakness"        // the configuration is less safe than it could be

	TopicFormerDevice Topic = "former_device" // a device left the cluster with the DKEK and has not been retired

	TopicSecondCluster Topic = "second_cluster" // members that a recovery declared lost are still running

	TopicDeletedInUse    Topic = "deleted_in_use"    // deleted keys are still requested, or wrap data keys
	TopicDeletedByClient Topic = "deleted_by_client" // deletions that clients requested are pending

	TopicKeyCertificate Topic = "key_certificate" // certificates or CRLs are expiring, or a certificate is missing
	TopicRotation       Topic = "rotation"        // scheduled key rotations, or rewraps of data keys, are overdue
	TopicLimit          Topic = "limit"           // the cluster has reached at least 80 % of a limit
	TopicRekey          Topic = "rekey"           // a step of a rekey is due
	TopicProtection     Topic = "protection"      // a row of the table of protections is bad
	TopicRebuild        Topic = "rebuild"         // the rebuild that created the cluster is unfinished
	TopicRestart        Topic = "restart"         // a running member would not work after a restart
)

// NodeStatus is the status that a node reports about itself.
type NodeStatus struct {
	// ID is the node's ID. It is empty until the node is in a cluster.
	ID string `json:"id,omitempty"`
	// Name is the node's name.
	Name string `json:"name"`
	// Address is the host:port at which other members reach the node.
	Address string `json:"address,omitempty"`
	// State is "open" if the node is operational, "sealed" if it is waiting for a secret or cannot read the log, or
	// "unready" if it cannot use keys for another reason.
	State string `json:"state"`
	// Missing describes what a sealed or unready node is waiting for.
	Missing string `json:"missing,omitempty"`
	// Cause is the machine-readable form of Missing: "starting", "fenced", "held", "sink_missing", or empty.
	Cause Cause `json:"cause,omitempty"`
	// Version is the program's version.
	Version string `json:"version"`
	// Embedded is true if the node runs inside a host program instead of nodectl.
	Embedded bool `json:"embedded,omitempty"`
	// BackupTooOld is true if the host program was restored from a backup that predates the cluster.
	BackupTooOld bool `json:"backup_too_old,omitempty"`
	// LastBackupCurrent is true if the node has no quorum, and its backup directory has a backup with every change in
	// its state.
	LastBackupCurrent bool `json:"last_backup_current,omitempty"`
	// Time is the current time on the node's clock.
	Time time.Time `json:"time"`
	// Applied is the index of the last log entry that the node has applied.
	Applied uint64 `json:"applied"`
	// Digest is the digest of the state at index Applied, as 64 hexadecimal digits. It is the same on all nodes
	// that have applied the same entries. It is empty if the node is not in a cluster.
	Digest string `json:"digest,omitempty"`
	// Fingerprint is the fingerprint of the node key. It is empty while the node is sealed.
	Fingerprint string `json:"fingerprint,omitempty"`
	// Silent are the IDs of the members that do not respond at the addresses known to the node. It is set only
	// while the node has no quorum.
	Silent []string `json:"silent,omitempty"`
	// Disk describes the disk that holds the node's data directory. It is omitted if that cannot be determined.
	Disk *Disk `json:"disk,omitempty"`
	// SealCopyChecked is when the node last verified a copy of its seal secret, under which it encrypts its shares.
	// It is omitted if the node never has.
	SealCopyChecked *time.Time `json:"seal_copy_checked,omitempty"`
	// SettingDigests maps the name of each setting with which nodectl started the node to a short digest of its value.
	// It is only reported on the node's socket.
	SettingDigests map[string]string `json:"setting_digests,omitempty"`
	// Unchecked describes what the node needs for a restart but cannot check, such as a secret that is not in a file.
	Unchecked []string `json:"unchecked,omitempty"`
	// NoRuntimeSecret is true if the node's program does not wipe temporary copies of secrets, which requires a build
	// with GOEXPERIMENT=runtimesecret.
	NoRuntimeSecret bool `json:"no_runtimesecret,omitempty"`
}

// Disk reports the capacity of a disk.
type Disk struct {
	// Size is the total size in bytes.
	Size int64 `json:"size"`
	// Free is the number of bytes available to the node.
	Free int64 `json:"free"`
}

// KeyCounts summarises the cluster's keys and key versions.
type KeyCounts struct {
	// Keys is the number of key names.
	Keys int `json:"keys"`
	// Versions is the number of versions that are not destroyed.
	Versions int `json:"versions"`
	// Pending is the number of versions that are pending deletion.
	Pending int `json:"pending"`
	// PendingByFormer is the number of versions whose pending deletion was requested by a since-removed
	// operator and has not been accepted by another operator.
	PendingByFormer int `json:"pending_by_former,omitempty"`
	// Short is the number of versions that are on fewer devices than required, excluding those in OnDemand.
	Short int `json:"short"`
	// OnDemand is the number of versions that are on fewer devices than required only because devices are full.
	// The devices load these versions when they are used.
	OnDemand int `json:"on_demand,omitempty"`
	// OneHome is the number of versions that at most one node's device can hold. They are unusable without that
	// device.
	OneHome int `json:"one_home"`
	// Weak is the number of versions that are weak enough to be guessed and have not yet been deleted.
	Weak int `json:"weak,omitempty"`
	// Older is the number of versions that predate the current DKEK. Anyone with a former DKEK and a backup
	// from that period can obtain these keys.
	Older int `json:"older,omitempty"`
	// Expiring is the number of key certificates that will expire soon, and Expired is the number that have
	// expired. Both exclude versions that are not enabled or have been replaced by a later version.
	Expiring int `json:"expiring,omitempty"`
	Expired  int `json:"expired,omitempty"`
	// Overdue is the number of keys whose scheduled rotation is at least half an hour late, or will be because
	// a clock was ahead.
	Overdue int `json:"overdue,omitempty"`
}

// CanLose is the cluster's remaining fault tolerance: how many further losses it can tolerate before a key
// may become unrecoverable. Each count assumes that nothing else is lost.
type CanLose struct {
	// Voters is the number of voters that can be lost while a majority remains.
	Voters int `json:"voters"`
	// Shares is the number of shares of the proven sharing that can be lost while a threshold of them remains.
	Shares int `json:"shares"`
	// Operators is the number of operator keys that can be lost while enough remain to approve a ceremony and
	// to satisfy every approval rule.
	Operators int `json:"operators"`
	// Approvers is the number of approver keys that can be lost while enough remain for every rule that lists
	// clients with the role "approver". It is omitted if there is no such rule.
	Approvers *int `json:"approvers,omitempty"`
	// Nodes is the lower of Voters and Shares.
	Nodes int `json:"nodes"`
}

// Restore reports whether a blank device could be provisioned now.
type Restore struct {
	// Possible is true if enough holders are reachable and have readable shares, and the cluster can record a
	// ceremony.
	Possible bool `json:"possible"`
	// Holders are the names of the nodes that could release their shares now.
	Holders []string `json:"holders"`
	// Needed is how many holders must release their share.
	Needed int `json:"needed"`
	// Approvals is how many operators must approve.
	Approvals int `json:"approvals"`
	// Why is the reason why provisioning is impossible, or empty if it is possible.
	Why string `json:"why,omitempty"`
}
