package api

// Cause is a machine-readable reason for an error or a warning. It is more specific than a [Code], [Topic] or state.
// Causes are stable, and more may be added. Most messages have none.
type Cause string

// Causes of errors.
const (
	CauseUnknownRoute     Cause = "unknown_route"     // the node does not have the route
	CauseUnknownParameter Cause = "unknown_parameter" // the route does not support a query parameter
	CauseDKEKNotCreated   Cause = "dkek_not_created"  // the cluster has no DKEK, and is not known to be creating one
	CauseKeyForbids       Cause = "key_forbids"       // a key setting, such as usage or clients, forbids the operation
	CauseKeyUnchanged     Cause = "key_unchanged"     // the key already has the requested clients and copies
	CauseLastCopy         Cause = "last_copy"         // a member to remove may have a key's last device or copy
	CauseRebuilding       Cause = "rebuilding"        // no key is used or generated until the rebuild is finished
	CauseTokenRemoved     Cause = "token_removed"     // the client token was removed: see ClientAddRequest.Revive
	CauseTooFewApprovers  Cause = "too_few_approvers" // an approval rule would be locked: see GovernRequest.Stolen
)

// Causes of the state of a node or a device.
const (
	CauseStarting      Cause = "starting"       // the node is still starting; also the cause of an error
	CauseDeviceInUse   Cause = "device_in_use"  // another program is using the device
	CauseDeviceStorage Cause = "device_storage" // the device cannot read or write its storage
	// CauseFenced means that a recovery declared the node lost, and that it refuses key operations and changes.
	// It accompanies the node's state, the errors for the refused requests, and the node's warning.
	CauseFenced Cause = "fenced"
	// CauseHeld means that the node was started without Raft, and waits for a restore.
	CauseHeld Cause = "held"
)

// CauseSinkMissing is the cause of an error, of a node's state and of a warning when the policy requires auditing and
// the node has no required audit sink. Such a sink is a destination for audit records whose failure blocks requests.
const CauseSinkMissing Cause = "sink_missing"

// Causes of warnings.
const (
	CauseEscrowDue   Cause = "escrow_due"   // a rekey will stop until the new DKEK has an escrow
	CauseBackupFails Cause = "backup_fails" // a member is failing to write scheduled backups
	CauseSinkFails   Cause = "sink_fails"   // an audit sink is missing records that can still be delivered
	CauseJWKSFails   Cause = "jwks_fails"   // the node cannot fetch the keys of a login's issuer
	CauseNotFenced   Cause = "not_fenced"   // a member that was declared lost is running, and may still serve keys
	// CauseSealSecretWeak means that a member's seal secret is stored unsafely, or has no verified copy.
	CauseSealSecretWeak Cause = "seal_secret_weak"
	// CauseFileDamaged means that a running member's data file or software device is missing, changed or unreadable.
	CauseFileDamaged Cause = "file_damaged"
)
