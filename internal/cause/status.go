package cause

// Causes that concern the state of a cluster.
const (
	SinkMissing       Kind = "sink_missing"        // the policy requires auditing, but a node has no required sink
	HostBackupTooOld  Kind = "host_backup_too_old" // the host program's backup predates the cluster
	NodeUnusable      Kind = "node_unusable"       // a node's own files are unusable, and cannot be restored
	RebuildUnfinished Kind = "rebuild_unfinished"  // an earlier release has left a rebuild unfinished
	NotJoined         Kind = "not_joined"          // a node is yet to join an existing cluster
	Undiagnosed       Kind = "undiagnosed"         // the error does not state its reason
	SocketRequired    Kind = "socket_required"     // path: a command must run on a node's local socket
)

// Causes that concern a former device, which left the cluster while it held the DKEK.
const (
	DeviceLeft          Kind = "device_left"            // serial number (quoted): the device is not yet retired
	DeviceLeftWithData  Kind = "device_left_with_data"  // serial number (quoted): the owner may want to keep it
	DeviceMayHoldData   Kind = "device_may_hold_data"   // hardware may hold objects of which the cluster does not know
	DeviceNeededForKeys Kind = "device_needed_for_keys" // some key has no other working device
	DeviceNeededForDKEK Kind = "device_needed_for_dkek" // the nodes have too few shares to recover the DKEK
)

// Causes of the warnings about a cluster's nodes, backups and audit records.
const (
	BackupMayNotExist  Kind = "backup_may_not_exist" // nobody has confirmed saving the backup
	BackupOutdated     Kind = "backup_outdated"      // the newest backup predates a change
	DKEKOnDisk         Kind = "dkek_on_disk"         // the only node's disk still has the DKEK
	DevicesUnlisted    Kind = "devices_unlisted"     // the list of former devices was full
	OldKeysExposed     Kind = "old_keys_exposed"     // a lost device has a replaced DKEK
	ServerLeftHost     Kind = "server_left_host"     // node: its server has left the host's cluster
	RecordsLost        Kind = "records_lost"         // audit records will never reach a sink
	ChangesUnanchored  Kind = "changes_unanchored"   // no trusted hash covers some audit records
	RestoreDue         Kind = "restore_due"          // changes are refused until a restore
	HostLeaderNoNode   Kind = "host_leader_no_node"  // server: the host's leader has no node
	HostLeaderDown     Kind = "host_leader_down"     // server: the host leader's node is not working
	MemberSealed       Kind = "member_sealed"        // a member is waiting for a secret
	MemberReplaced     Kind = "member_replaced"      // node: another node has replaced it
	ReplacedButRunning Kind = "replaced_but_running" // node: it was replaced, but still responds
	MemberLocked       Kind = "member_locked"        // a member's device is waiting for its PIN
	MemberLacksDKEK    Kind = "member_lacks_dkek"    // node: its device does not hold the DKEK
	NodeFileDamaged    Kind = "node_file_damaged"    // a running node's file is damaged
	DeviceFileDamaged  Kind = "device_file_damaged"  // node: its software device's file is damaged
	SettingsFatal      Kind = "settings_fatal"       // a node would not start with its settings
	SettingsIgnored    Kind = "settings_ignored"     // a node would not follow its settings
	DiskFailing        Kind = "disk_failing"         // a node has had to repair its files
	MembersUnreachable Kind = "members_unreachable"  // socket (quoted): no member responds
)
