package api

import "time"

// Operators can set up a node remotely, in three steps. The node is first prepared with the operators' public keys.
// It then checks its device and its peers. Finally it enters a cluster, that is, creates or joins one, when it receives
// a plan that those operators have signed.

// SetupPrepareRequest prepares a node that is not yet in a cluster, by specifying the operators who may
// make it create or join one.
type SetupPrepareRequest struct {
	// Operators are all operators of the cluster.
	Operators []OperatorKey `json:"operators"`
	// Approvals is how many of them must approve.
	Approvals int `json:"approvals"`
	// Cluster is the ID of the cluster to join; empty for a new cluster.
	Cluster string `json:"cluster,omitempty"`
	// Adopt preserves the DKEK and keys on the node's card, for a new cluster that will import that DKEK.
	Adopt bool `json:"adopt,omitempty"`
}

// SetupCheckRequest makes a prepared node check whether it is ready to enter a cluster.
type SetupCheckRequest struct {
	// Peers are the addresses (host:port) of up to 32 other nodes that the node tries to reach.
	Peers []string `json:"peers,omitempty"`
}

// SetupState is the result of a prepared node's checks. A node that is already a member skips the checks,
// and reports its cluster and operators.
type SetupState struct {
	SetupPrepareRequest
	// Member is true if the node is in a cluster.
	Member bool `json:"member"`
	// Public is the DER SubjectPublicKeyInfo of the node's key. It is omitted if the node is in a cluster.
	Public []byte `json:"public,omitempty"`
	// Time is the current time on the node's clock.
	Time time.Time `json:"time"`
	// DeviceSerial is the serial number of the node's device.
	DeviceSerial string `json:"device_serial,omitempty"`
	// Problems describes any unreachable peers, and any reason why the node's device cannot be provisioned.
	Problems []string `json:"problems,omitempty"`
	// Settings are the node's settings on which the cluster relies.
	Settings *NodeSettings `json:"settings,omitempty"`
	// MemberSettings are the settings that backups will record.
	MemberSettings *MemberSettings `json:"member_settings,omitempty"`
	// ReadsTo is the highest command version that the node supports.
	ReadsTo uint64 `json:"reads_to,omitempty"`
	// Types are the key types that the node's device can hold.
	Types []string `json:"types,omitempty"`
	// BlobKinds are the formats of wrapped keys that the node's device can read.
	BlobKinds []string `json:"blob_kinds,omitempty"`
	// SOState is the state of the SO-PIN: "entered", "missing" or "unneeded".
	SOState SOPINState `json:"so_state,omitempty"`
	// APIAddress is the address on which the node's API listens.
	APIAddress string `json:"api_address,omitempty"`
	// HostLog describes the log of the host program that embeds the node. It is omitted if the node has its own log.
	HostLog *HostLog `json:"host_log,omitempty"`
	// Card is the content of the node's card when the node was prepared with Adopt. The node continues to
	// report it after becoming a member.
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
	// SealSource is the kind of source from which the node reads its seal secret at a start: "credential", "fd", "file"
	// or "prompt". It is omitted if a host program supplies the secret.
	SealSource string `json:"seal_source,omitempty"`
	// ScratchInMemory is true if the node checks new DKEK shares in its memory. Scratch is then true too.
	ScratchInMemory bool `json:"scratch_in_memory,omitempty"`
	// LoopbackPorts lists those of the three ports that accept only connections from the node's own machine.
	LoopbackPorts []uint16 `json:"loopback_ports,omitempty"`
}

// CardInventory is the content of a card that another program has set up.
type CardInventory struct {
	// Serial is the card's serial number.
	Serial string `json:"serial"`
	// KCV is the key check value of the card's DKEK.
	KCV string `json:"kcv"`
	// Objects lists the card's keys, and the certificates and data that belong to no key, sorted by slot.
	Objects []CardObject `json:"objects"`
	// IDs are the PKCS #11 IDs of the objects, in the same order.
	IDs [][]byte `json:"ids,omitempty"`
}

// CardObject is an object of a CardInventory.
type CardObject struct {
	// Slot is the object's position on the card. For a key, it is the key reference that sc-hsm-tool uses.
	Slot uint32 `json:"slot"`
	// Label is the object's label on the card.
	Label string `json:"label,omitempty"`
	// Type is the object's type, or empty if it is unknown.
	Type string `json:"type,omitempty"`
	// Fingerprint is the SHA-256 of the public key, or of an AES key's check value.
	Fingerprint string `json:"fingerprint,omitempty"`
	// Certificate is true if the key has an X.509 certificate that a cluster can store.
	Certificate bool `json:"certificate,omitempty"`
	// Derives is true if the card allows ECDH with the key.
	Derives bool `json:"derives,omitempty"`
	// Obstacle is the reason why the object cannot be adopted, or empty if it can.
	Obstacle string `json:"obstacle,omitempty"`
}

// SOPINState indicates whether a person must enter the SO-PIN (security officer's PIN) before a node can
// initialise its device.
type SOPINState string

// The states of an SO-PIN.
const (
	SOPINEntered  SOPINState = "entered"
	SOPINMissing  SOPINState = "missing"
	SOPINUnneeded SOPINState = "unneeded" // the node has a source for the SO-PIN, or the device requires none
)

// SetupEnterRequest makes a prepared node create or join a cluster.
type SetupEnterRequest struct {
	// Plan is the document of a plan in which this node creates or joins the cluster.
	Plan []byte `json:"plan"`
	// Signatures are the operators' approvals of the plan.
	Signatures [][]byte `json:"signatures"`
	// Token is the join token. It is empty for the node that creates the cluster.
	Token string `json:"token,omitempty"`
	// TransferLead requests a leadership transfer instead of entering the cluster. If the node leads the host program's
	// log, it transfers leadership to the node that creates the plan's cluster.
	TransferLead bool `json:"transfer_lead,omitempty"`
}

// EscrowCollectRequest fetches a person's escrow file, or confirms that the file has been stored.
type EscrowCollectRequest struct {
	EscrowFileRequest
	// SHA256 is the hash of the stored file. If it is set, the file is recorded as stored and cannot be fetched again.
	SHA256 []byte `json:"sha256,omitempty"`
}

// EscrowSendRequest delivers one person's part of the DKEK to a node during a reshare from files.
type EscrowSendRequest struct {
	// Sealed is that part, encrypted with HPKE (RFC 9180) to the node's recipient key for the ceremony.
	Sealed []byte `json:"sealed"`
}
