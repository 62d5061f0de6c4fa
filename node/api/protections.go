package api

import "time"

// Protection assesses one of the cluster's safeguards, such as its backups. It is one row of the
// protections table in the status. See docs/tasks/monitoring.md.
type Protection struct {
	Name  ProtectionName  `json:"name"`
	State ProtectionState `json:"state"`
	// Count and Names have a different meaning in each row. See the ProtectionName constants or
	// docs/tasks/monitoring.md.
	Count int      `json:"count"`
	Names []string `json:"names,omitempty"`
	// Text describes the finding.
	Text string `json:"text"`
	// Remedy describes how to fix a row whose state is "bad".
	Remedy string `json:"remedy,omitempty"`
	// Recommendation describes how a row that is good could be strengthened.
	Recommendation string `json:"recommendation,omitempty"`
}

// ProtectionName identifies a row of the protections table. Later releases may add rows.
type ProtectionName string

// These are the rows of the protections table. Each comment describes what the row's Count and Names refer to.
//
// A required audit sink is a destination for audit records whose failure blocks requests. The Transit port serves
// Vault's Transit API. Both are optional, so a member without one is reported only if another member has one. A
// missing sink is also reported if the policy requires auditing.
const (
	ProtectionPlans          ProtectionName = "plans"           // plans that stopped partway, by ID
	ProtectionKeyDevices     ProtectionName = "key_devices"     // key versions without a working device
	ProtectionFailures       ProtectionName = "failures"        // how many more nodes can be lost
	ProtectionRequiredSinks  ProtectionName = "required_sinks"  // members without a required audit sink
	ProtectionTransitPort    ProtectionName = "transit_port"    // members without a Transit port
	ProtectionScratchDevices ProtectionName = "scratch_devices" // holders with hardware but no scratch device
	ProtectionDKEKAccess     ProtectionName = "dkek_access"     // all people with an escrow share
	ProtectionBackups        ProtectionName = "backups"         // key versions created after the newest backup
)

// ProtectionState is "good", "bad" or "unknown".
type ProtectionState string

// The states of a row.
const (
	ProtectionGood    ProtectionState = "good"
	ProtectionBad     ProtectionState = "bad"
	ProtectionUnknown ProtectionState = "unknown" // no problem is known, but some information is missing
)

// NodeSettings are the settings of one node on which the whole cluster relies.
type NodeSettings struct {
	// RequiredSink is true if the node has a required audit sink.
	RequiredSink bool `json:"required_sink"`
	// TransitPort is true if the node serves Vault's Transit API.
	TransitPort bool `json:"transit_port"`
	// Scratch is true if a scratch device is configured, which need not be plugged in, or if the node checks
	// new shares in memory.
	Scratch bool `json:"scratch"`
	// BackupEverySeconds is the interval of the node's scheduled backups, or 0 if it has none.
	BackupEverySeconds int64 `json:"backup_every_seconds"`
}

// KeyClass is a group of key versions that the same devices can use. Destroyed versions are excluded.
type KeyClass struct {
	// Type is the key type of the versions.
	Type string `json:"type"`
	// BlobKind is the format of their wrapped keys.
	BlobKind string `json:"blob_kind"`
	// Versions is the number of versions in the group.
	Versions int `json:"versions"`
	// Nodes are the IDs of the members with a working device that holds the versions or can load them.
	Nodes []string `json:"nodes,omitempty"`
}

// QuarantinedKeys is a group of key versions that are missing from the cluster's state, and are quarantined
// in the devices of the same members. After a restore, this applies to the versions created since the
// backup.
type QuarantinedKeys struct {
	// Labels are the labels of up to ten of the versions, such as "payroll@1".
	Labels []string `json:"labels,omitempty"`
	// More is true if the group has more versions than Labels lists.
	More bool `json:"more,omitempty"`
	// Nodes are the IDs of the members whose devices hold them, as each member last reported.
	Nodes []string `json:"nodes"`
}

// DKEKFiles describes the share files from one escrow or export of the DKEK. Until the next rekey, these
// files also give access to new keys and backups.
type DKEKFiles struct {
	// Ceremony is the ID of the ceremony that created the files.
	Ceremony string `json:"ceremony"`
	// At is the time of that ceremony.
	At time.Time `json:"at"`
	// KCV is the key check value of the DKEK that the files reconstruct.
	KCV string `json:"kcv"`
	// Threshold is how many of People are needed to reconstruct the DKEK. Both fields are omitted for an export.
	Threshold int      `json:"threshold,omitempty"`
	People    []string `json:"people,omitempty"`
	// Recipients maps each of People to their age recipient (public key). It is omitted if the node's record of the
	// files does not include them.
	Recipients map[string]string `json:"recipients,omitempty"`
	// FormerOperators are the entries of People whose operator key has since been removed, even if they have a
	// new one.
	FormerOperators []string `json:"former_operators,omitempty"`
	// Unfinished is true if the ceremony has not succeeded, so some files may not exist.
	Unfinished bool `json:"unfinished,omitempty"`
}

// BackupGap describes the key versions that were created after the newest known backup.
type BackupGap struct {
	// Versions is the number of such versions.
	Versions int `json:"versions"`
	// AtLeast is true if Versions is a lower bound, because the audit records in the replicated state do not go
	// back as far as the backup.
	AtLeast bool `json:"at_least,omitempty"`
	// Since is when the first of the versions was created. If AtLeast is true, it is the time of the backup.
	Since time.Time `json:"since"`
}

// StoppedPlan is a partly completed plan whose author's program is not running.
type StoppedPlan struct {
	// ID is the SHA-256 of the plan document.
	ID string `json:"id"`
	// Author is the name of the operator who created the plan.
	Author string `json:"author"`
	// Intention is the author's description of the plan.
	Intention string `json:"intention"`
	// Done is the number of completed steps, out of a total of Steps.
	Done  int `json:"done"`
	Steps int `json:"steps"`
}
