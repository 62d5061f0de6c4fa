package cause

// Causes of a request that a node has refused, or could not complete.
const (
	LimitReached     Kind = "limit_reached"     // the cluster has as many objects of some kind as it allows
	MixedVersions    Kind = "mixed_versions"    // a node does not know a command that another has sent
	ApprovalNotOpen  Kind = "approval_not_open" // the request needs approval, and no ceremony is open for it
	NoCallerKey      Kind = "no_caller_key"     // the caller is not authenticated
	Forbidden        Kind = "forbidden"         // the caller does not have the permission
	RequestTooLarge  Kind = "request_too_large" // the request exceeds a limit on its size
	Unchanged        Kind = "unchanged"         // the request would change nothing
	RateLimited      Kind = "rate_limited"      // the client has exceeded its rate limit
	TimedOut         Kind = "timed_out"         // the request may or may not have taken effect
	Sealed           Kind = "sealed"            // the node is waiting for its seal secret or PIN
	NoQuorum         Kind = "no_quorum"         // too few nodes are online
	Stale            Kind = "stale"             // the node has had no quorum for too long to serve reads
	NoDKEK           Kind = "no_dkek"           // the cluster has no DKEK yet
	WrongPIN         Kind = "wrong_pin"         // the device has rejected a PIN
	PINBlocked       Kind = "pin_blocked"       // the device's PIN has no tries left, or only one
	DeviceFailed     Kind = "device_failed"     // the device of some node has failed
	DecryptionFailed Kind = "decryption_failed" // a ciphertext does not match the key or the additional data
	Internal         Kind = "internal"          // the node has failed unexpectedly
)

// Causes of the errors that a node reports about itself or its cluster.
const (
	MayBeCommitted     Kind = "may_be_committed"      // the node cannot tell whether a change was applied
	SinkFails          Kind = "sink_fails"            // a required audit sink does not accept records
	Fenced             Kind = "fenced"                // a recovery has declared the node lost
	NodeHeld           Kind = "node_held"             // the node is held for a restore
	NotReady           Kind = "not_ready"             // the node is starting or catching up
	NoCluster          Kind = "no_cluster"            // the node has not joined a cluster
	HasCluster         Kind = "has_cluster"           // the node has already joined a cluster
	StateTooOld        Kind = "state_too_old"         // the node's state is too old to be used
	HostRestored       Kind = "host_restored"         // the host program was restored from its own backup
	DeviceNotReported  Kind = "device_not_reported"   // the cluster does not know the device yet
	SharesUnreadable   Kind = "shares_unreadable"     // too few nodes can read their shares
	RekeyInProgress    Kind = "rekey_in_progress"     // the devices are receiving a new DKEK
	DeviceBlank        Kind = "device_blank"          // the device has no DKEK
	ForeignDKEK        Kind = "foreign_dkek"          // the device has the DKEK of another cluster
	NoDeviceForKey     Kind = "no_device_for_key"     // no reachable device can use the key
	NodeRemoved        Kind = "node_removed"          // the node is no longer a member
	NodeStopped        Kind = "node_stopped"          // the node has been closed
	HostNotAttached    Kind = "host_not_attached"     // the host program has not attached its log
	MmapUnsupported    Kind = "mmap_unsupported"      // the data directory's file system is unsuitable
	DiskFull           Kind = "disk_full"             // the node cannot write its log
	LeaderChanged      Kind = "leader_changed"        // the node is no longer the leader
	NotAppended        Kind = "not_appended"          // the change did not reach the log
	SOPINNeeded        Kind = "sopin_needed"          // the device needs an SO-PIN that the node does not have
	SOPINLastTry       Kind = "sopin_last_try"        // the SO-PIN has only one try left
	PINRejected        Kind = "pin_rejected"          // the device has rejected the node's PIN
	PINDerived         Kind = "pin_derived"           // the PIN is derived from the seal secret
	NoSOPIN            Kind = "no_sopin"              // the node does not have the SO-PIN
	NoPIN              Kind = "no_pin"                // the node does not have the PIN
	DefaultPIN         Kind = "default_pin"           // a PIN is a well-known default
	CiphertextRejected Kind = "ciphertext_rejected"   // the device cannot decrypt the ciphertext
	DeviceUnsupported  Kind = "device_unsupported"    // the device does not support the operation
	InputTooLarge      Kind = "input_too_large"       // the input is too large for the device
	DeadlineExceeded   Kind = "deadline_exceeded"     // the node has given up on the request
	Cancelled          Kind = "cancelled"             // the request was interrupted
	NodeDeviceFailed   Kind = "node_device_failed"    // node: its device has failed, or does not respond
	HostDropsResult    Kind = "host_drops_result"     // the host program has not passed on a result
	HostHasCluster     Kind = "host_has_cluster"      // the host's log records a cluster without this node
	HostRestoredTooFar Kind = "host_restored_too_far" // the host was restored to before the set-up
	HostRestoredStale  Kind = "host_restored_stale"   // the host was restored, and keys no longer work
	CatchingUp         Kind = "catching_up"           // the node has not found the leader yet
	SoleMemberNoQuorum Kind = "sole_member_no_quorum" // the only member has no quorum
)

// Causes of the refusals of particular requests.
const (
	UnknownClient       Kind = "unknown_client"        // no client has the name or fingerprint
	UnknownOperator     Kind = "unknown_operator"      // no operator has the name or fingerprint
	UnknownCeremony     Kind = "unknown_ceremony"      // no ceremony has the ID
	UnknownMember       Kind = "unknown_member"        // no member has the name or ID
	UnknownHolder       Kind = "unknown_holder"        // no single share holder has the name
	OperatorsChanged    Kind = "operators_changed"     // the request is based on outdated operators
	Overtaken           Kind = "overtaken"             // another request has undone the change
	SOPINDerived        Kind = "sopin_derived"         // the SO-PIN is derived from the seal secret
	DerivedPINsWrong    Kind = "derived_pi_ns_wrong"   // the device has rejected the derived SO-PIN
	OrderUnsigned       Kind = "order_unsigned"        // a change of a device has no signed order
	SpareFailed         Kind = "spare_failed"          // node: the spare device of a drill has failed
	DKEKWithheld        Kind = "dkek_withheld"         // ceremony: the node does not store the DKEK
	PlanRebuilds        Kind = "plan_rebuilds"         // the plan is for a rebuild
	SetupUnapproved     Kind = "setup_unapproved"      // too few of a new node's operators have approved
	NodeNotInPlan       Kind = "node_not_in_plan"      // the plan does not have the new node's key
	SetupOtherCluster   Kind = "setup_other_cluster"   // the node was prepared for another cluster
	SetupOtherOperators Kind = "setup_other_operators" // the node was prepared for other operators
	HostMayHaveCluster  Kind = "host_may_have_cluster" // the host's log is not waiting for a cluster
	PendingFileDamaged  Kind = "pending_file_damaged"  // the sidecar of a cluster file is damaged
)
