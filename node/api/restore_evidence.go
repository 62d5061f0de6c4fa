package api

// Evidence is what one member has stored about its cluster, apart from the states themselves, which restore.log and
// restore.backup return. Request it first: if the log grows in between, the state is then newer than Log, not older.
// A part that cannot be read is reported in an error field, and does not fail the request.
type Evidence struct {
	// Cluster is the ID of the node's cluster.
	Cluster string `json:"cluster"`
	// Node is the node's ID.
	Node string `json:"node"`
	// Public is the DER SubjectPublicKeyInfo of the node's current key.
	Public []byte `json:"public"`
	// HasLeader is true if the node knows of a leader, which may be the node itself.
	HasLeader bool `json:"has_leader,omitempty"`
	// Held is true if the node was started without Raft.
	Held bool `json:"held,omitempty"`
	// Fenced is true if an earlier restore has declared the node lost.
	Fenced bool `json:"fenced,omitempty"`

	// HostLog describes the host program's log. It is absent if the node has its own log. Otherwise restore.log
	// returns the node's state from before any rollback, and Log.Index is the index of the state in the host's log.
	HostLog *HostLog `json:"host_log,omitempty"`
	// Log describes the node's Raft log.
	Log EvidenceLog `json:"log"`
	// Recorded is the furthest position that the node has recorded outside its log.
	Recorded EvidencePosition `json:"recorded"`

	// BackupFile is the name of the file that restore.backup returns. It is empty if there is none.
	BackupFile string `json:"backup_file,omitempty"`
	// BackupError is set if the backup directory, or a file that may be newer than BackupFile, cannot be read.
	BackupError string `json:"backup_error,omitempty"`

	// Operators is the newest operator set that the node has pinned.
	Operators OperatorSet `json:"operators"`
	// Rules has the pinned approval rules whose newest record is missing from the state of restore.log. Each element is
	// the whole chain of one key, as the CBOR encoding of a []fsm.RuleRecord.
	Rules [][]byte `json:"rules,omitempty"`
	// Later has the signed changes of the operators, the policy and the node keys, for fsm.ParseSignedChanges.
	Later []byte `json:"later,omitempty"`
	// LaterError is set if the node's record of those changes cannot be read.
	LaterError string `json:"later_error,omitempty"`
	// KnownClients is the content of the node's file known-clients. It is absent if the file cannot be read.
	KnownClients []byte `json:"known_clients,omitempty"`
	// KnownDevices is the content of the node's file known-devices. It is absent if the file cannot be read.
	KnownDevices []byte `json:"known_devices,omitempty"`
	// KnownRemovals has the IDs of the removed members in the file known-removals, which only older releases wrote.
	KnownRemovals []string `json:"known_removals,omitempty"`
	// KnownRemovalsError is set if that file exists, but cannot be read.
	KnownRemovalsError string `json:"known_removals_error,omitempty"`
	// Members has the IDs in the node's saved member list. It is absent if the node has no such list.
	Members []string `json:"members,omitempty"`
	// MembersIndex is the log index at which the node saved that list.
	MembersIndex uint64 `json:"members_index,omitempty"`

	// Sharings lists the sharings of which the node has a share, a proof or a report, by epoch and attempt.
	Sharings []EvidenceSharing `json:"sharings,omitempty"`
	// Device describes the node's device. A held node does not compare the device with a state, so use its KCV.
	Device *DeviceDetails `json:"device,omitempty"`
	// DeviceError is set if Device is absent.
	DeviceError string `json:"device_error,omitempty"`
}

// EvidenceLog describes a node's Raft log. Its numbers are zero if the log is missing or unreadable.
type EvidenceLog struct {
	// Term is the term of the last entry in the log or its snapshot.
	Term uint64 `json:"term"`
	// Index is the index of that entry.
	Index uint64 `json:"index"`
	// CurrentTerm is Raft's current term, which may be later than Term.
	CurrentTerm uint64 `json:"current_term"`
	// HasState is true if restore.log returns a state.
	HasState bool `json:"has_state"`
	// ReplayedTo is the index up to which that state covers the log. It is below Index if an entry cannot be applied.
	// Compare recorded positions with it, because a state's own index does not count Raft's internal entries.
	ReplayedTo uint64 `json:"replayed_to"`
	// Error explains why there is no state, or why ReplayedTo is below Index.
	Error string `json:"error,omitempty"`
}

// EvidencePosition is a position that the cluster's log is known to have reached.
type EvidencePosition struct {
	// Incarnation is the highest incarnation that the node has applied.
	Incarnation uint64 `json:"incarnation"`
	// Index is the highest committed index that the node has recorded for itself or for another member.
	Index uint64 `json:"index"`
	// Source names the record that has Index, as the start of a sentence that ends in "entry N".
	Source string `json:"source,omitempty"`
	// Error is set if the node's record of its applied index is missing or unreadable, so that Index may be too low.
	Error string `json:"error,omitempty"`
}

// EvidenceSharing describes what a node has of one sharing of the DKEK. It contains no share.
type EvidenceSharing struct {
	// Epoch and Attempt identify the sharing.
	Epoch   uint64 `json:"epoch"`
	Attempt uint64 `json:"attempt"`
	// Sharing is the public data, for dkek.ParseSharing. It is absent without a valid proof or a readable share.
	Sharing []byte `json:"sharing,omitempty"`
	// Proof is the node's proof that the sharing became current, in the format of the files in the directory "proofs".
	// It is absent unless the node has verified it.
	Proof []byte `json:"proof,omitempty"`
	// KCV is the key check value in Proof.
	KCV string `json:"kcv,omitempty"`
	// Readable is true if the node can read its share of Sharing.
	Readable bool `json:"readable,omitempty"`
	// Withheld is true if that share is usable only once the DKEK is supplied from the escrow.
	Withheld bool `json:"withheld,omitempty"`
	// Reported is true if the node may have signed a report on the sharing, without which it cannot become current.
	Reported bool `json:"reported,omitempty"`
}
