package node

import (
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/keys"
)

// KeySpec describes the key to make.
type KeySpec struct {
	// Name is [a-z0-9][A-Za-z0-9._/-]{0,127}, and was never used before.
	Name string
	Type hsm.KeyType
	// Usage restricts the key. 0 allows everything that the type can do. For an ECDSA key
	// it allows only signing and verifying: deriving secrets must be requested here.
	Usage Verbs
	// Labels for people and filters.
	Labels map[string]string
	// Copies is the number of devices that must hold the key before it is acknowledged; 0
	// is the cluster's policy.
	Copies int
	// Clients, if there are any, are the only clients that may use the key. They can use
	// it only in the device of the node that they are connected to, because no node
	// trusts another one about the identity of a client.
	Clients []dkek.Fingerprint
	// Legacy permits weak types, SHA-1 and MD5.
	Legacy bool
	// RequestID makes a repetition harmless: give the same ID again after an
	// [OutcomeUnknownError]. Zero draws a new one.
	RequestID RequestID
	// RotateEvery gives a new key a schedule, as [Node.ScheduleRotation] does. An import takes none.
	RotateEvery time.Duration
}

// KeyInfo has the details of a key from the state.
type KeyInfo struct {
	ID       fsm.KeyID
	Name     string
	Type     hsm.KeyType
	Usage    Verbs
	Labels   map[string]string
	Copies   int // devices that must hold a version before it is acknowledged
	Clients  []dkek.Fingerprint
	Legacy   bool
	Created  time.Time // in log time
	Newest   uint64
	Versions []VersionInfo // the oldest first
	Omitted  int           // how many of the oldest destroyed versions are left out, of a key with more than 1,000
}

// VersionInfo is one version of a key.
type VersionInfo struct {
	Number      uint64 // from 1
	State       fsm.VersionState
	Public      []byte // DER SubjectPublicKeyInfo; nil for AES
	Created     time.Time
	DeleteAfter time.Time     // zero unless its deletion is pending
	HeldBy      []dkek.NodeID // nodes whose devices hold it
	BlobKind    string        // how it is wrapped; this never changes
	Homes       []dkek.NodeID // nodes whose devices could hold it, and have not refused it; none after it is destroyed
	LaterHomes  []dkek.NodeID // nodes that become homes when a rekey has given their devices the new DKEK
	Awaiting    []dkek.NodeID // nodes whose devices have not confirmed its destruction yet
	Except      []dkek.NodeID // nodes that will not confirm it, as an operator decided
	KCV         dkek.KCV      // of the DKEK that wraps its blob
	// Imported is the SHA-256 of the imported blob if the key was made outside the
	// cluster, and zero otherwise. The cluster does not know who used such a key before,
	// or which backups there are outside.
	Imported dkek.Hash
	// Weak says why the version can be guessed, and must be replaced. It is empty if the
	// version is not known to be weak.
	Weak string
	// Mark is that of [Node.DisableMarked], while [Node.EnableMarked] would enable the version.
	Mark string
	// Older says that the version is older than the DKEK. A former DKEK and a backup of its time give this key.
	Older bool
}

// KeyFilter selects a page of keys.
type KeyFilter struct {
	Prefix string // of the names
	After  string // the last name of the previous page
	Limit  int    // up to 1000; 0 is 100
	Label  string // NAME or NAME=VALUE
	Older  bool   // only keys with a version that is older than the DKEK
	// Client, unless it is zero, selects the keys whose policy names this fingerprint.
	Client dkek.Fingerprint
}

// KeyPage is a page of keys, sorted by name.
type KeyPage struct {
	Keys []KeyInfo
	Next string        // After of the next page; empty at the end
	Age  time.Duration // the greatest possible age of the state that it shows
}

// keyInfo returns the details of a key from a state.
func (n *Node) keyInfo(view *fsm.View, key *fsm.Key) KeyInfo {
	d := keys.Describe(view, key, 0, n.local.DeviceRefusesVersion)
	info := KeyInfo{ID: d.ID, Name: d.Name, Type: d.Type, Usage: d.Usage, Labels: d.Labels, Copies: d.Copies, Clients: d.Clients,
		Legacy: d.Legacy, Created: d.Created, Newest: d.Newest, Omitted: d.OmittedVersions}
	for _, version := range d.Versions {
		info.Versions = append(info.Versions, VersionInfo(version))
	}
	return info
}
