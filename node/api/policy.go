package api

// Policy holds the cluster-wide settings, including the defaults for keys and sharings. It is changed by a
// govern ceremony.
type Policy struct {
	// Copies is the number of devices that must hold a key before it is acknowledged. It must be at least 1.
	Copies int `json:"copies"`
	// StaleForSeconds is how long a node that has lost the quorum continues to serve key operations from its
	// last known state. Zero means not at all.
	StaleForSeconds int64 `json:"stale_for_seconds"`
	// DeleteAfterSeconds is the default delay before a deleted key version is destroyed. It must be at least 1.
	DeleteAfterSeconds int64 `json:"delete_after_seconds"`
	// Threshold is the minimum threshold of future sharings. Zero means a majority.
	Threshold int `json:"threshold"`
	// Legacy lists the legacy key types that may be created. The possible entries are "rsa-1024" and "ecdsa-p192".
	Legacy []string `json:"legacy"`
	// DualControl requires changes that grant access or are destructive to be approved by as many operators as
	// a ceremony. A response omits it if it is off. A request that omits it leaves it unchanged.
	DualControl *bool `json:"dual_control,omitempty"`
	// Rebuilding is true in a cluster that was created by a rebuild, until the operators finish the rebuild by setting
	// the field to false. No key is used or generated until then. Responses omit the field if it is false. A request
	// can omit the field to leave it unchanged, but cannot turn it on.
	Rebuilding *bool `json:"rebuilding,omitempty"`
	// RequireAudit obliges every node to have a required audit sink: a destination for audit records whose failure
	// blocks requests. A node without one refuses key operations and audited changes, except for an operator's
	// protective changes, such as disabling a key, and a change that only turns this setting off. The setting can be
	// turned on only while every member reports such a sink. Responses omit the field if it is false. A request can
	// omit the field to leave it unchanged.
	RequireAudit *bool `json:"require_audit,omitempty"`
}
