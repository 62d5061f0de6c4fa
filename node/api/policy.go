package api

// Policy has the rules for all keys and sharings that do not set their own. A govern ceremony
// changes it.
type Policy struct {
	// Copies is how many devices hold a key before it is acknowledged, at least 1.
	Copies int `json:"copies"`
	// StaleForSeconds is how long a node without a quorum still uses keys, by the last state
	// that it saw; 0 is not at all.
	StaleForSeconds int64 `json:"stale_for_seconds"`
	// DeleteAfterSeconds is the wait before a deletion that does not set its own, at least 1.
	DeleteAfterSeconds int64 `json:"delete_after_seconds"`
	// Threshold is the lowest threshold that later sharings may have; 0 is the majority.
	Threshold int `json:"threshold"`
	// Legacy are the legacy key types that may be made: rsa-1024, ecdsa-p192.
	Legacy []string `json:"legacy"`
	// DualControl makes as many operators as a ceremony needs approve what gives rights or destroys. An answer
	// leaves it out if it is off. A request that leaves it out keeps it as it is.
	DualControl *bool `json:"dual_control,omitempty"`
	// Rebuilding is true until the operators have finished the rebuild with which the cluster began. No key is used
	// or generated until then. An answer leaves it out if it is off. A request that leaves it out keeps it as it is,
	// and false ends the rebuild. It cannot be turned on.
	Rebuilding *bool `json:"rebuilding,omitempty"`
	// RequireAudit makes a node without a required audit sink refuse key operations and audited changes. A response
	// omits it if it is off. A request that omits it leaves it unchanged. It requires command version 13, and can be
	// turned on only while every member reports a required sink.
	RequireAudit *bool `json:"require_audit,omitempty"`
}
