package api

import "time"

// SetupPrepareRequest names the operators of a node that is in no cluster yet.
type SetupPrepareRequest struct {
	// Operators are all operators of the cluster.
	Operators []OperatorKey `json:"operators"`
	// Approvals is how many of them must approve.
	Approvals int `json:"approvals"`
	// Cluster is the ID of the cluster to join; empty for a new cluster.
	Cluster string `json:"cluster,omitempty"`
	// Adopt lets the node's card keep its DKEK and keys, for a new cluster that imports that DKEK.
	Adopt bool `json:"adopt,omitempty"`
}

// SetupCheckRequest asks a prepared node to check itself.
type SetupCheckRequest struct {
	// Peers are the host:port of up to 32 other nodes, which it tries to reach.
	Peers []string `json:"peers,omitempty"`
}

// SetupState is what a prepared node says about itself. A member checks nothing, and names its cluster and operators.
type SetupState struct {
	SetupPrepareRequest
	// Member is true if the node is in a cluster.
	Member bool `json:"member"`
	// Time is the node's clock.
	Time time.Time `json:"time"`
	// DeviceSerial is the serial of its device.
	DeviceSerial string `json:"device_serial,omitempty"`
	// Problems say which peers it cannot reach, and why its device cannot be provisioned.
	Problems []string `json:"problems,omitempty"`
	// Settings are those on which the cluster relies; null from nodes before release 0.5.0.
	Settings *NodeSettings `json:"settings,omitempty"`
	// MemberSettings are the settings that backups will record. Release 0.5.0 and older ones omit them.
	MemberSettings *MemberSettings `json:"member_settings,omitempty"`
	// ReadsTo is the highest command version that the node supports. Release 0.5.0 and older ones omit it.
	ReadsTo uint64 `json:"reads_to,omitempty"`
	// Types are the types of key that its device can hold.
	Types []string `json:"types,omitempty"`
	// BlobKinds are the formats of wrapped keys that its device reads.
	BlobKinds []string `json:"blob_kinds,omitempty"`
	// SOState says whether the SO-PIN is "entered", "missing" or "unneeded"; empty from nodes before release 0.5.0.
	SOState SOPINState `json:"so_state,omitempty"`
	// APIAddress is where its API listens; empty from nodes before release 0.5.0.
	APIAddress string `json:"api_address,omitempty"`
	// HostLog is the log of the program that embeds it; null if it has its own, is a member, or is older than 0.5.0.
	HostLog *HostLog `json:"host_log,omitempty"`
	// Card is what its card held when it was prepared with Adopt. A member still names that.
	Card *CardInventory `json:"card,omitempty"`
}

// MemberSettings is the part of a node's configuration that a backup records. An absent setting is omitted.
type MemberSettings struct {
	// BackupEverySeconds is the interval of scheduled backups.
	BackupEverySeconds int64 `json:"backup_every_seconds,omitempty"`
	// BackupKeep is the number of scheduled backups that the node retains.
	BackupKeep int64 `json:"backup_keep,omitempty"`
	// DrillEverySeconds is the interval of scheduled drills.
	DrillEverySeconds int64 `json:"drill_every_seconds,omitempty"`
	// AuditKeepSeconds limits how long the node retains audit records.
	AuditKeepSeconds int64 `json:"audit_keep_seconds,omitempty"`
	// APIPort is the port of a separate listener for the API.
	APIPort uint16 `json:"api_port,omitempty"`
	// TransitPort is the port of Vault's Transit API.
	TransitPort uint16 `json:"transit_port,omitempty"`
	// HealthPort is the port for health probes.
	HealthPort uint16 `json:"health_port,omitempty"`
	// RequiredSinks are the URL schemes of the required audit sinks.
	RequiredSinks []string `json:"required_sinks,omitempty"`
	// BestEffortSinks are the URL schemes of the other audit sinks.
	BestEffortSinks []string `json:"best_effort_sinks,omitempty"`
	// Scratch is true if a scratch device is configured.
	Scratch bool `json:"scratch,omitempty"`
	// JWKS is true if the node may fetch the keys of JWT issuers.
	JWKS bool `json:"jwks,omitempty"`
}

// CardInventory is the content of a card that another program has set up.
type CardInventory struct {
	// Serial of the card.
	Serial string `json:"serial"`
	// KCV of its DKEK.
	KCV string `json:"kcv"`
	// Objects are its keys, and the certificates and data that belong to none, by slot.
	Objects []CardObject `json:"objects"`
	// IDs are the PKCS #11 IDs of the objects, in the same order; absent from nodes of release 0.5.0.
	IDs [][]byte `json:"ids,omitempty"`
}

// CardObject is an object of a CardInventory.
type CardObject struct {
	// Slot in the card. For a key it is the key reference of sc-hsm-tool.
	Slot uint32 `json:"slot"`
	// Label that the card stores.
	Label string `json:"label,omitempty"`
	// Type of the object; empty if it is not known.
	Type string `json:"type,omitempty"`
	// Fingerprint is the SHA-256 of the public key, or of an AES key's check value.
	Fingerprint string `json:"fingerprint,omitempty"`
	// Certificate is true if the key has an X.509 certificate that a cluster can store.
	Certificate bool `json:"certificate,omitempty"`
	// Derives is true if the card allows ECDH with the key.
	Derives bool `json:"derives,omitempty"`
	// Obstacle says why it cannot be adopted; empty if it can.
	Obstacle string `json:"obstacle,omitempty"`
}

// SOPINState says whether a person must enter the SO-PIN before a node can initialise its device.
type SOPINState string

// The states of an SO-PIN.
const (
	SOPINEntered  SOPINState = "entered"
	SOPINMissing  SOPINState = "missing"
	SOPINUnneeded SOPINState = "unneeded" // the node can read it from a source, or the device takes none
)

// SetupEnterRequest brings a prepared node into a cluster.
type SetupEnterRequest struct {
	// Plan is the document of a plan in which this node begins or joins the cluster.
	Plan []byte `json:"plan"`
	// Signatures are the operators' approvals of the plan.
	Signatures [][]byte `json:"signatures"`
	// Token is the join token; empty for the node that begins the cluster.
	Token string `json:"token,omitempty"`
	// TransferLead makes the node enter no cluster. If it leads a host's log, it transfers the leadership to the node
	// that begins the plan's cluster. Since release 0.5.0.
	TransferLead bool `json:"transfer_lead,omitempty"`
}

// EscrowCollectRequest asks for a person's escrow file, or says that it is stored.
type EscrowCollectRequest struct {
	EscrowFileRequest
	// SHA256 of the stored file. With it the file is recorded, and cannot be fetched again.
	SHA256 []byte `json:"sha256,omitempty"`
}

// EscrowSendRequest carries one person's part of the DKEK to a node of a rebuild.
type EscrowSendRequest struct {
	// Sealed is that part, encrypted with HPKE to the node's recipient key for the import ceremony.
	Sealed []byte `json:"sealed"`
}
