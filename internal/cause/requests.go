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
