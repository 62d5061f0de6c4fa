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
