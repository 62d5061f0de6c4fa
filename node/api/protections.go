package api

import "time"

// Protection is one row of the table of what the cluster protects. See docs/tasks/monitoring.md.
type Protection struct {
	Name  ProtectionName  `json:"name"`
	State ProtectionState `json:"state"`
	// Count and Names depend on the row. See the constants of ProtectionName, or docs/tasks/monitoring.md.
	Count int      `json:"count"`
	Names []string `json:"names,omitempty"`
	// Text says what was found.
	Text string `json:"text"`
	// Remedy says what to do about a row that is bad.
	Remedy string `json:"remedy,omitempty"`
	// Recommendation describes how a row that is good could be strengthened.
	Recommendation string `json:"recommendation,omitempty"`
}

// ProtectionName names a row. Later releases may add rows.
type ProtectionName string

// The rows, with the meaning of their Count and Names.
const (
	ProtectionPlans          ProtectionName = "plans"           // the plans that stopped half way, by ID
	ProtectionKeyDevices     ProtectionName = "key_devices"     // the key versions without a working device
	ProtectionFailures       ProtectionName = "failures"        // how many more nodes can be lost
	ProtectionRequiredSinks  ProtectionName = "required_sinks"  // the members without a required sink, if others have one or the policy requires it
	ProtectionTransitPort    ProtectionName = "transit_port"    // the members without a Transit port, if others have one
	ProtectionScratchDevices ProtectionName = "scratch_devices" // the holders with hardware and no scratch device
	ProtectionDKEKAccess     ProtectionName = "dkek_access"     // all people with an escrow share
	ProtectionBackups        ProtectionName = "backups"         // the key versions made after the newest backup
)

// ProtectionState is "good", "bad" or "unknown".
type ProtectionState string

// The states of a row.
const (
	ProtectionGood    ProtectionState = "good"
	ProtectionBad     ProtectionState = "bad"
	ProtectionUnknown ProtectionState = "unknown" // nothing bad is known, but some facts are missing
)

// NodeSettings are the settings of one node on which the whole cluster relies.
type NodeSettings struct {
	// RequiredSink is true if it has a required audit sink.
	RequiredSink bool `json:"required_sink"`
	// TransitPort is true if it serves Vault's Transit API.
	TransitPort bool `json:"transit_port"`
	// Scratch is true if a scratch device is configured. That device need not be plugged in.
	Scratch bool `json:"scratch"`
	// BackupEverySeconds is the interval of its scheduled backups; 0 if it writes none.
	BackupEverySeconds int64 `json:"backup_every_seconds"`
}

// KeyClass counts the key versions that the same devices can use, without destroyed ones.
type KeyClass struct {
	// Type is the type of their keys.
	Type string `json:"type"`
	// BlobKind is the format in which they are wrapped.
	BlobKind string `json:"blob_kind"`
	// Versions is their number.
	Versions int `json:"versions"`
	// Nodes are the IDs of the members whose devices work, and hold them or can load them.
	Nodes []string `json:"nodes,omitempty"`
}

// QuarantinedKeys are key versions that the cluster's state does not have, and that the devices of the same members
// hold in quarantine. A restore leaves the versions that were created after its backup there.
type QuarantinedKeys struct {
	// Labels are the labels of up to ten of them, such as "payroll@1".
	Labels []string `json:"labels,omitempty"`
	// More is true if there are further ones.
	More bool `json:"more,omitempty"`
	// Nodes are the IDs of the members whose devices hold them, as each member last reported.
	Nodes []string `json:"nodes"`
}

// DKEKFiles are the files of one escrow or export. Only a rekey makes them useless for new keys and backups.
type DKEKFiles struct {
	// Ceremony is the ID of the ceremony that made them.
	Ceremony string `json:"ceremony"`
	// At is when that was.
	At time.Time `json:"at"`
	// KCV is the check value of their DKEK.
	KCV string `json:"kcv"`
	// Threshold is how many of People can assemble the DKEK. An export has neither.
	Threshold int      `json:"threshold,omitempty"`
	People    []string `json:"people,omitempty"`
	// Recipients has the age recipient of each of People. It is left out if a release before 0.5.0 has forgotten them.
	Recipients map[string]string `json:"recipients,omitempty"`
	// FormerOperators are those of People whose operator key has been removed since then, even if they have a new one.
	FormerOperators []string `json:"former_operators,omitempty"`
	// Unfinished says that the ceremony has not succeeded, so that some files may not exist.
	Unfinished bool `json:"unfinished,omitempty"`
}

// BackupGap describes the key versions that were made after the newest known backup.
type BackupGap struct {
	// Versions is their number.
	Versions int `json:"versions"`
	// AtLeast says that there may be more, because the state's audit records do not reach back to the backup.
	AtLeast bool `json:"at_least,omitempty"`
	// Since is when the first one was made. With AtLeast it is the time of the backup.
	Since time.Time `json:"since"`
}

// StoppedPlan is a plan with finished and unfinished steps, whose author's program does not run.
type StoppedPlan struct {
	// ID is the SHA-256 of its document.
	ID string `json:"id"`
	// Author is the name of the operator who made it.
	Author string `json:"author"`
	// Intention is the author's own description.
	Intention string `json:"intention"`
	// Done is how many of its Steps are finished.
	Done  int `json:"done"`
	Steps int `json:"steps"`
}
