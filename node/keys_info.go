package node

import (
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/keys"
)

// KeySpec describes a key to create.
type KeySpec struct {
	// Name must match [a-z0-9][A-Za-z0-9._/-]{0,127}, and must never have been used before.
	Name string
	Type hsm.KeyType
	// Usage restricts the operations that the key permits. Zero permits all that its type supports, except that an
	// ECDSA key can derive secrets only if Usage includes [Derive].
	Usage Verbs
	// Labels are name-value pairs that describe the key. A [KeyFilter] can select keys by label.
	Labels map[string]string
	// Copies is the number of devices that must hold the key before its creation is acknowledged. Zero selects the
	// number in the cluster's policy.
	Copies int
	// Clients, if not empty, lists the only clients that may use the key. Their operations are not forwarded to the
	// devices of other nodes, because a node does not trust another node to identify a client.
	Clients []dkek.Fingerprint
	// Legacy permits weak types, SHA-1 and MD5.
	Legacy bool
	// RequestID makes the request idempotent. After an [OutcomeUnknownError], retry with the same ID. If it is zero,
	// a new ID is generated.
	RequestID RequestID
	// RotateEvery schedules the rotation of the new key, like [Node.ScheduleRotation]. Leave it zero for an import.
	RotateEvery time.Duration
}

// KeyInfo describes a key as recorded in the replicated state. See [KeySpec] for the fields that both types have.
type KeyInfo struct {
	ID       fsm.KeyID
	Name     string
	Type     hsm.KeyType
	Usage    Verbs
	Labels   map[string]string
	Copies   int // devices that must hold a version before it is acknowledged
	Clients  []dkek.Fingerprint
	Legacy   bool
	Created  time.Time     // the time recorded in the log, which follows the members' clocks
	Newest   uint64        // the number of the newest version
	Versions []VersionInfo // oldest first
	Omitted  int           // how many old destroyed versions were omitted because the key has over 1,000 versions
}

// VersionInfo describes one version of a key.
type VersionInfo struct {
	Number      uint64 // starts at 1
	State       fsm.VersionState
	Public      []byte // DER SubjectPublicKeyInfo, or nil for a symmetric key
	Created     time.Time
	DeleteAfter time.Time     // zero unless its deletion is pending
	DeleteIn    time.Duration // the running time that a pending deletion still has to wait
	HeldBy      []dkek.NodeID // nodes whose devices hold the version
	BlobKind    string        // the format of the wrapped key, which never changes
	Homes       []dkek.NodeID // eligible nodes: their devices could hold it and have not refused it; none if destroyed
	LaterHomes  []dkek.NodeID // nodes that become eligible once a rekey has given their devices the new DKEK
	Awaiting    []dkek.NodeID // nodes whose devices have not confirmed its destruction yet
	Except      []dkek.NodeID // nodes that an operator has exempted from confirming its destruction
	KCV         dkek.KCV      // the key check value of the DKEK under which it is wrapped
	// Imported is the SHA-256 of the imported wrapped key, or zero if the key was generated in the cluster. The
	// cluster cannot know who used an imported key before, or which copies of it exist elsewhere.
	Imported dkek.Hash
	// Adopted is true for a version that a restore or recovery dropped, and that was adopted from a device again.
	Adopted bool
	// Weak explains why the key material is guessable and must be replaced. It is empty if no weakness is known.
	Weak string
	// Mark is the tag with which [Node.DisableMarked] disabled the version. It is set for as long as
	// [Node.EnableMarked] would enable the version.
	Mark string
	// Older indicates that the version predates the current DKEK. Anyone who has a former DKEK and a backup from
	// that time can recover it.
	Older bool
	// Encryptions estimates how many messages an AES version has encrypted, in steps of 2^20. The limit is 2^32.
	Encryptions uint64
}

// KeyFilter selects a page of keys.
type KeyFilter struct {
	Prefix string // selects the keys whose name has this prefix
	After  string // the last name of the previous page
	Limit  int    // the page size, at most 1000; zero means 100
	Label  string // selects the keys with this label, given as NAME or NAME=VALUE
	Older  bool   // selects the keys with a version that predates the current DKEK
	// Client, unless it is zero, selects the keys whose policy names this fingerprint.
	Client dkek.Fingerprint
}

// KeyPage is a page of keys, sorted by name.
type KeyPage struct {
	Keys []KeyInfo
	Next string        // the KeyFilter.After for the next page, or empty on the last page
	Age  time.Duration // an upper bound on the age of the state from which the page was read
}

// keyInfo returns the details of key as recorded in view.
func (n *Node) keyInfo(view *fsm.View, key *fsm.Key) KeyInfo {
	const noRequestedVersion = 0 // any old destroyed version may be omitted
	d := keys.Describe(n.local, view, key, noRequestedVersion)
	info := KeyInfo{ID: d.ID, Name: d.Name, Type: d.Type, Usage: d.Usage, Labels: d.Labels, Copies: d.Copies,
		Clients: d.Clients, Legacy: d.Legacy, Created: d.Created, Newest: d.Newest, Omitted: d.OmittedVersions}
	for _, version := range d.Versions {
		info.Versions = append(info.Versions, VersionInfo(version))
	}
	return info
}
