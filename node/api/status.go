package api

import "time"

// Status is what one node knows about the cluster and itself. A node without a quorum answers
// too.
type Status struct {
	Cluster Cluster `json:"cluster"`
	// Node is the node that answers.
	Node NodeStatus `json:"node"`
	// Leader is the leader's node ID; empty where none is known.
	Leader string `json:"leader,omitempty"`
	// HostLog is the log of the programs that embed the nodes; null where the nodes have a log of
	// their own.
	HostLog *HostLog `json:"host_log,omitempty"`
	// Quorum is true where the node hears from a majority of voters, and no
	// majority has said that it cannot write. On the log of programs that embed the nodes, the
	// custodian of the member that leads must answer too.
	Quorum bool `json:"quorum"`
	// StateAgeSeconds is how long ago the node last heard from a quorum; -1 if never.
	StateAgeSeconds float64 `json:"state_age_seconds"`
	// LogTime is the time of the newest command, by the clock of the node that led then. It
	// never goes back, and everything that expires does so by it.
	LogTime time.Time `json:"log_time"`
	// UpgradeTo is a later command version that every member reads, and that operators have not enabled yet.
	UpgradeTo uint64 `json:"upgrade_to,omitempty"`
	// CommandVersion is the newest version of commands that may be written. Up to 10, it rises when
	// every member can read the next one. Operators enable later ones.
	CommandVersion uint64   `json:"command_version"`
	Members        []Member `json:"members"`
	DKEK           DKEK     `json:"dkek"`
	Devices        []Device `json:"devices"`
	// Operators is how many operators there are.
	Operators int `json:"operators"`
	// Approvals is how many of them must approve a ceremony.
	Approvals int `json:"approvals"`
	// Keys counts keys and their state.
	Keys KeyCounts `json:"keys"`
	// Ceremonies that are open.
	Ceremonies []Ceremony `json:"ceremonies,omitempty"`
	// CanLose says how much more can be lost before a key may not come back.
	CanLose CanLose `json:"can_lose"`
	// Restore says whether a blank device could be filled now.
	Restore Restore `json:"restore"`
	// Drills has the last successful drill, and the schedule of the next ones; null from nodes of
	// older versions.
	Drills *Drills `json:"drills,omitempty"`
	// Backup is the newest backup that the node knows of; null if it knows of none.
	Backup *Backup `json:"backup,omitempty"`
	// Warnings are things that an operator should know, most urgent first:
	// "one disk is the DKEK", "unproven: run a drill".
	Warnings []string `json:"warnings,omitempty"`
	// Topics say in a word for programs what each of Warnings is about, in the same order:
	// "quorum", "device", "clock".
	Topics []Topic `json:"topics,omitempty"`
	// WarningCauses maps some of Warnings to a code for programs: "backup_fails", "sink_fails", "sink_missing" or
	// "jwks_fails".
	WarningCauses map[string]Cause `json:"warning_causes,omitzero"`
	// Protections is the table of what the cluster protects. Nodes before release 0.5.0 send neither it nor the
	// fields below.
	Protections []Protection `json:"protections,omitempty"`
	// RefusedLogins says which logins this node has refused in the last ten minutes, and why. They are no warnings,
	// because anybody can cause them.
	RefusedLogins []string `json:"refused_logins,omitempty"`
	// KeyClasses says which devices can use which key versions.
	KeyClasses []KeyClass `json:"key_classes,omitempty"`
	// Quarantine lists the key versions that exist only in the quarantine of devices. It omits the devices of nodes
	// before release 0.6.0.
	Quarantine []QuarantinedKeys `json:"quarantine,omitempty"`
	// BackupGap describes the key versions that are in no backup; null if there are none.
	BackupGap *BackupGap `json:"backup_gap,omitempty"`
	// Offsite describes what a loss of all nodes would lose. Releases up to 0.5.0 omit it.
	Offsite *Offsite `json:"offsite,omitempty"`
	// StoppedPlans are the plans that stopped half way.
	StoppedPlans []StoppedPlan `json:"stopped_plans,omitempty"`
	// RebuiltFrom are the IDs of the clusters that this one replaces, newest first. Their clients' tokens can work here.
	RebuiltFrom []string `json:"rebuilt_from,omitempty"`
	// RequireAudit is true if the policy requires every node to have a required audit sink.
	RequireAudit bool `json:"require_audit,omitempty"`
}

// Backup is a backup that a member wrote on its schedule and verified, or sent completely to a
// caller. The nodes do not know whether the file still exists.
type Backup struct {
	// At is when it was made.
	At time.Time `json:"at"`
	// By is the name of the member that made it.
	By string `json:"by"`
	// Index is the last log entry in it.
	Index uint64 `json:"index"`
	// Lacks are the names of the members that joined later. They cannot restore it.
	Lacks []string `json:"lacks,omitempty"`
	// Before are the changes since then that call for a new backup, in words: "the DKEK was made",
	// "a rule was changed".
	Before []string `json:"before,omitempty"`
	// Unconfirmed says that it was sent to a caller that does not confirm backups, so it may never
	// have been stored. It is set from command version 11 on.
	Unconfirmed bool `json:"unconfirmed,omitempty"`
}

// BackupConfirmRequest names a backup that the caller has stored and verified.
type BackupConfirmRequest struct {
	// Index is the last log entry in it.
	Index uint64 `json:"index"`
	// At is when it was made, to the millisecond, as the file says.
	At time.Time `json:"at"`
}

// HostLog is the log of the programs that embed the nodes. These programs decide who leads it.
type HostLog struct {
	// Leader is the name of the member that leads it, even if that has no custodian in this
	// cluster; empty where none is known.
	Leader string `json:"leader,omitempty"`
	// WithoutCustodian are the names of its members that have no custodian in this cluster. While
	// one of them leads, nothing can be changed.
	WithoutCustodian []string `json:"without_custodian,omitempty"`
	// Servers are all its members; absent from nodes before release 0.5.0.
	Servers []HostServer `json:"servers,omitzero"`
	// Cluster is the ID of the cluster that has begun in it, if any; empty from nodes before release 0.5.0.
	Cluster string `json:"cluster,omitempty"`
}

// HostServer is a member of a host's log.
type HostServer struct {
	// Name is that of its node; empty if the host does not know it.
	Name string `json:"name"`
	// Voter is true if it has a vote.
	Voter bool `json:"voter"`
}

// Topic is what a warning is about. It stays the same when the words of the warning change.
type Topic string

// Topics of warnings.
const (
	TopicStopped        Topic = "stopped"         // the node that answers has stopped
	TopicRecord         Topic = "record"          // a record of its own is damaged or contradicts the log
	TopicAudit          Topic = "audit"           // an audit sink of the node that answers fails, or lacks records
	TopicQuorum         Topic = "quorum"          // it hears from no majority
	TopicLeader         Topic = "leader"          // the member that leads the log of the programs around the nodes has no custodian that answers
	TopicHost           Topic = "host"            // members of that log without a custodian in this cluster
	TopicRestored       Topic = "restored"        // the program around the node that answers was restored from a backup
	TopicReach          Topic = "reach"           // members that do not answer it
	TopicAddress        Topic = "address"         // it has no quorum, and members do not answer at the addresses that it knows
	TopicDistance       Topic = "distance"        // members whose round trip is longer than its timeouts allow
	TopicSnapshot       Topic = "snapshot"        // a member that is receiving a snapshot from the leader
	TopicRemoval        Topic = "removal"         // a member whose server is missing from the log of the program that embeds the nodes
	TopicReplaced       Topic = "replaced"        // a member whose place another node has taken, and that is to be removed
	TopicSealed         Topic = "sealed"          // a member that lacks a secret
	TopicUnready        Topic = "unready"         // a member that uses no keys, for another reason
	TopicDisk           Topic = "disk"            // a member whose disk lacks room for what it has to write
	TopicDevice         Topic = "device"          // a device that does not hold the DKEK, or does not answer
	TopicShared         Topic = "shared"          // a device that more than one member has
	TopicLost           Topic = "lost"            // too few shares are left to put the DKEK together
	TopicRestore        Topic = "restore"         // no blank device could be filled now
	TopicMargin         Topic = "margin"          // no further node may be lost
	TopicClock          Topic = "clock"           // clocks that differ
	TopicCeremony       Topic = "ceremony"        // a ceremony in which a node cannot do its part
	TopicDrill          Topic = "drill"           // a sharing that not all holders have proven
	TopicDrillDue       Topic = "drill_due"       // a scheduled drill waits for approvals, or is due and not open
	TopicReshare        Topic = "reshare"         // a reshare is due
	TopicCopies         Topic = "copies"          // keys on too few devices
	TopicWeakKeys       Topic = "weak_keys"       // keys that can be guessed
	TopicEscrow         Topic = "escrow"          // no escrow and no share files of the DKEK are known
	TopicBackup         Topic = "backup"          // the newest backup is outdated or unconfirmed, or scheduled backups fail
	TopicRule           Topic = "rule"            // a key whose approvers are no longer operators
	TopicKeyClients     Topic = "key_clients"     // keys whose named clients are gone
	TopicClientEnd      Topic = "client_end"      // clients that end soon, or have just ended
	TopicLogin          Topic = "login"           // the node that answers cannot fetch the keys of an issuer
	TopicFormerOperator Topic = "former_operator" // clients and pending deletions of former operators
	TopicCertificate    Topic = "certificate"     // the node's ordinary certificate expires, or cannot be used
	TopicWeakness       Topic = "weakness"        // something was set up to protect less than it could

	TopicFormerDevice Topic = "former_device" // a device that left with the DKEK, and that no operator has retired

	TopicSecondCluster Topic = "second_cluster" // members that a recovery declared lost still run

	TopicDeletedInUse    Topic = "deleted_in_use"    // keys that were asked for while their deletion is pending
	TopicDeletedByClient Topic = "deleted_by_client" // pending deletions that clients have asked for

	TopicKeyCertificate Topic = "key_certificate" // certificates of keys that expire, or are missing after a rotation
	TopicRotation       Topic = "rotation"        // keys whose scheduled rotation is overdue
	TopicLimit          Topic = "limit"           // a limit of the cluster is at 80 % or more
	TopicRekey          Topic = "rekey"           // a step of the replacement of the DKEK is due
	TopicProtection     Topic = "protection"      // a row of the table of protections is bad
	TopicRebuild        Topic = "rebuild"         // the rebuild with which the cluster began is unfinished
)

// NodeStatus is what a node says about itself.
type NodeStatus struct {
	// ID of the node; empty before it is in a cluster.
	ID string `json:"id,omitempty"`
	// Name of the node.
	Name string `json:"name"`
	// Address at which other members reach it, host:port; empty from nodes of older versions.
	Address string `json:"address,omitempty"`
	// State is "open", "sealed" or "unready".
	State string `json:"state"`
	// Missing says what a sealed or unready node waits for.
	Missing string `json:"missing,omitempty"`
	// Cause is Missing for programs: "starting", "fenced", "sink_missing", or empty.
	Cause Cause `json:"cause,omitempty"`
	// Version is the program's version.
	Version string `json:"version"`
	// Embedded is true where the node runs inside another program than nodectl.
	Embedded bool `json:"embedded,omitempty"`
	// BackupTooOld is true where that program was restored from a backup that was made before the
	// cluster began. The cluster cannot go on from it.
	BackupTooOld bool `json:"backup_too_old,omitempty"`
	// Time is the node's clock.
	Time time.Time `json:"time"`
	// Applied is the last log index applied.
	Applied uint64 `json:"applied"`
	// Digest of the state after that entry, 64 hexadecimal digits. It is equal on all nodes
	// that have applied the same entries. Empty without a cluster.
	Digest string `json:"digest,omitempty"`
	// Fingerprint of the node's key; empty while sealed.
	Fingerprint string `json:"fingerprint,omitempty"`
	// Silent are the IDs of the members that do not answer at the addresses that the node
	// knows. It is set only while the node has no quorum.
	Silent []string `json:"silent,omitempty"`
	// Disk that holds the node's data folder; null where the node cannot tell.
	Disk *Disk `json:"disk,omitempty"`
	// SealCopyChecked is when the node last found that a copy of its seal secret was right;
	// null if never.
	SealCopyChecked *time.Time `json:"seal_copy_checked,omitempty"`
	// SettingDigests maps the name of each setting with which nodectl started the node to a short digest of its value.
	// It is only reported on the node's socket, and not by releases up to 0.5.0.
	SettingDigests map[string]string `json:"setting_digests,omitempty"`
}

// Disk says how much room a disk has, in bytes.
type Disk struct {
	// Size of the whole disk.
	Size int64 `json:"size"`
	// Free is what the node can still write.
	Free int64 `json:"free"`
}

// KeyCounts counts keys.
type KeyCounts struct {
	// Keys is how many names there are.
	Keys int `json:"keys"`
	// Versions is how many versions are not destroyed.
	Versions int `json:"versions"`
	// Pending is how many versions wait for their deletion.
	Pending int `json:"pending"`
	// PendingByFormer is how many of them a former operator deleted, and nobody has accepted.
	PendingByFormer int `json:"pending_by_former,omitempty"`
	// Short is how many versions are on fewer devices than their policy asks for, apart from those of OnDemand.
	Short int `json:"short"`
	// OnDemand is how many versions are on fewer devices only because devices are full. These load them when they are used.
	OnDemand int `json:"on_demand,omitempty"`
	// OneHome is how many versions only one node's device, or none, can hold. Without that
	// device nobody can use them.
	OneHome int `json:"one_home"`
	// Weak is how many versions can be guessed, and are not deleted yet.
	Weak int `json:"weak,omitempty"`
	// Older is how many versions are older than the DKEK. A former DKEK and a backup of its time give these keys.
	Older int `json:"older,omitempty"`
	// Expiring is how many certificates of keys will soon expire, and Expired how many have. Those
	// of versions that are not enabled, or that a later version has replaced, do not count.
	Expiring int `json:"expiring,omitempty"`
	Expired  int `json:"expired,omitempty"`
	// Overdue is how many keys should have been rotated on their schedule half an hour ago, or will be
	// that late because a clock was ahead.
	Overdue int `json:"overdue,omitempty"`
}

// CanLose counts what can still be lost before some key may not come back. Each count assumes
// that nothing else is lost.
type CanLose struct {
	// Voters that can be lost with a majority left.
	Voters int `json:"voters"`
	// Shares of the proven epoch that can be lost with its threshold left.
	Shares int `json:"shares"`
	// Operators whose keys can be lost with enough left to approve a ceremony, and to meet the
	// rule of each key.
	Operators int `json:"operators"`
	// Approvers is how many approvers' keys can be lost with enough left for each rule that names clients
	// with the role "approver". It is left out if no rule does.
	Approvers *int `json:"approvers,omitempty"`
	// Nodes is the lower of Voters and Shares.
	Nodes int `json:"nodes"`
}

// Restore says whether a blank device could be filled now.
type Restore struct {
	// Possible is true where enough holders answer with readable shares, and the cluster can
	// record a ceremony.
	Possible bool `json:"possible"`
	// Holders that could release now, by node name.
	Holders []string `json:"holders"`
	// Needed is how many holders must release their share.
	Needed int `json:"needed"`
	// Approvals is how many operators must approve.
	Approvals int `json:"approvals"`
	// Why it is not possible; empty where it is.
	Why string `json:"why,omitempty"`
}
