package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
)

// This file defines the rows that describe the cluster's membership, and the commands by which a
// node joins. A node joins as a non-voter ([MemberAdd]) and is promoted later ([MemberPromote]).
// Most commands that change or remove an existing member are in member_command.go.

// A Member is the row of one node of the cluster. Its row key ([Change.Key]) is the 16-byte ID.
type Member struct {
	ID          dkek.NodeID      `cbor:"1,keyasint"`
	Name        string           `cbor:"2,keyasint"`           // unique among the members
	Public      []byte           `cbor:"3,keyasint"`           // node key, as a DER SubjectPublicKeyInfo
	Fingerprint dkek.Fingerprint `cbor:"4,keyasint"`           // fingerprint of Public
	Addr        string           `cbor:"5,keyasint"`           // host:port, unique among the members
	Voter       bool             `cbor:"6,keyasint,omitempty"` // whether the member votes in Raft
	ReadsTo     uint64           `cbor:"7,keyasint"`           // highest command version that the member supports
	Added       uint64           `cbor:"8,keyasint"`           // log index at which the member was added

	// Invited identifies who created the join token that the member used. It is nil for the first
	// member, and if the token was created before command version 8.
	Invited *Attribution `cbor:"20,keyasint,omitempty"`

	// Device and Share are the latest reports of the member about its device and its share of the
	// DKEK (see [MemberReport]). Each is nil until the first such report.
	Device *Device      `cbor:"9,keyasint,omitempty"`
	Share  *ShareHealth `cbor:"10,keyasint,omitempty"`

	// SealKept describes the weaknesses in how the member stores its seal secret, the secret that
	// encrypts its share and its node key on disk. It is empty if the member has reported none.
	// Several are separated by "; ".
	SealKept string `cbor:"11,keyasint,omitempty"`

	// Emptied is the log index at which the member last reported a replaced or wiped device, or 0.
	// Earlier records that the device holds a key (see [Holding]) no longer count.
	Emptied uint64 `cbor:"12,keyasint,omitempty"`

	// Former is the fingerprint of the member's previous node key, or zero if the key has not been
	// rotated. Commands that the member proposed under that key may still be in flight, and are
	// accepted as its own.
	Former dkek.Fingerprint `cbor:"13,keyasint,omitzero"`

	// Settings is the member's latest report about its configuration. It is nil until the first such
	// report, which requires command version 13.
	Settings *MemberSettings `cbor:"14,keyasint,omitempty"`
}

func (*Member) table() Table         { return TableMembers }
func (m *Member) primaryKey() string { return string(m.ID[:]) }

// Holder returns the member's ID and fingerprint, by which a sharing identifies its holders.
func (m *Member) Holder() dkek.Holder { return dkek.Holder{Node: m.ID, Fingerprint: m.Fingerprint} }

// A Device describes a member's HSM, as the member reported it.
type Device struct {
	Kind      string        `cbor:"1,keyasint"` // such as "smartcard-hsm" or "pkcs11"
	Serial    string        `cbor:"2,keyasint"`
	Label     string        `cbor:"3,keyasint,omitempty"`
	State     string        `cbor:"4,keyasint,omitempty"`  // such as "ready" or "blank"
	KCV       dkek.KCV      `cbor:"5,keyasint"`            // check value of its DKEK; zero if none is known
	BlobKinds []string      `cbor:"6,keyasint,omitempty"`  // formats of wrapped keys that it reads and writes
	Types     []hsm.KeyType `cbor:"7,keyasint,omitempty"`  // key types that it supports
	Slots     uint32        `cbor:"8,keyasint,omitempty"`  // maximum number of keys that it can hold
	Combines  bool          `cbor:"9,keyasint,omitempty"`  // whether DKEK shares are combined inside the device
	Weakness  string        `cbor:"10,keyasint,omitempty"` // description of a security weakness, if any

	// OnlyCopies is a human-readable list, by type and quoted label, of the objects in the device
	// of which the cluster has no copy. It requires command version 13.
	OnlyCopies string `cbor:"11,keyasint,omitempty"`
}

// CanHold reports whether the device supports both the key type and the format of wrapped key.
// It returns false if d is nil.
func (d *Device) CanHold(keyType hsm.KeyType, blobKind string) bool {
	return d != nil && slices.Contains(d.Types, keyType) && slices.Contains(d.BlobKinds, blobKind)
}

// CanLoad reports whether the device can load a key version: it can hold the version (see
// [Device.CanHold]), and the version has been wrapped under the device's DKEK.
func (d *Device) CanLoad(keyType hsm.KeyType, v *Version) bool {
	return d.CanHold(keyType, v.Material.BlobKind) && v.BlobUnder(d.KCV) != nil
}

// ShareHealth is the result of a member's check that it can still decrypt its share of the DKEK.
type ShareHealth struct {
	// Epoch and Attempt identify the sharing to which the share belongs.
	Epoch   uint64 `cbor:"1,keyasint"`
	Attempt uint64 `cbor:"2,keyasint"`

	Index uint64 `cbor:"3,keyasint"`           // member's applied log index at the time of the check
	OK    bool   `cbor:"4,keyasint,omitempty"` // whether the check succeeded
	Text  string `cbor:"5,keyasint,omitempty"` // description of the problem, if any
}

// Removed is the row of a removed member. While the row exists, no node can join under the same ID or
// node key. Before the command version [addressReuseSince], the address cannot be reused either. The
// state retains the newest [MaxRemovedMembers] rows. The row key ([Change.Key]) is the ID.
type Removed struct {
	ID          dkek.NodeID      `cbor:"1,keyasint"`
	Name        string           `cbor:"2,keyasint"`
	Fingerprint dkek.Fingerprint `cbor:"3,keyasint"`
	Addr        string           `cbor:"4,keyasint"`
	Index       uint64           `cbor:"5,keyasint"` // log index of the removal
	Time        int64            `cbor:"6,keyasint"` // log time of the removal, in Unix milliseconds
	Reason      string           `cbor:"7,keyasint,omitempty"`
}

func (*Removed) table() Table           { return TableRemoved }
func (r *Removed) primaryKey() string   { return string(r.ID[:]) }
func (r *Removed) secondaryKey() string { return uint64Key(r.Index) + string(r.ID[:]) }

// These are the values of [MemberChange.Action].
const (
	MemberChangeAdd    = "add"
	MemberChangeRotate = "rotate"
	MemberChangeRemove = "remove"
)

// A MemberChange is an entry in the history of the membership: a member was added, rotated its node
// key, or was removed. A node that encounters an unknown fingerprint can use this history to find
// out which member it belongs to. The state retains the newest [MaxMemberChanges] entries. The row
// key ([Change.Key]) is Number, as 8 big-endian bytes.
type MemberChange struct {
	Number uint64      `cbor:"1,keyasint"` // position in the history, starting at 1
	Index  uint64      `cbor:"2,keyasint"` // log index of the change
	Action string      `cbor:"3,keyasint"` // one of the constants above
	Node   dkek.NodeID `cbor:"4,keyasint"`

	// Fingerprint and Public are the member's node key after the change. For a removal,
	// Fingerprint identifies the member's last key, and Public is empty.
	Fingerprint dkek.Fingerprint `cbor:"5,keyasint"`
	Public      []byte           `cbor:"6,keyasint,omitempty"`

	// Signed is the evidence for the change: the new member's own [JoinStatement], or a
	// [RotateStatement] signed with the old key. It is nil for a removal and for the cluster's
	// first member.
	Signed *Signed `cbor:"7,keyasint,omitempty"`
}

func (*MemberChange) table() Table         { return TableChanges }
func (c *MemberChange) primaryKey() string { return uint64Key(c.Number) }

// NewMember describes a node that is about to become a member. Its fields are those of [Member].
type NewMember struct {
	ID      dkek.NodeID `cbor:"1,keyasint"`
	Name    string      `cbor:"2,keyasint"`
	Public  []byte      `cbor:"3,keyasint"`
	Addr    string      `cbor:"4,keyasint"`
	ReadsTo uint64      `cbor:"5,keyasint"` // highest command version that the node supports
}

// checkAndBuildRow checks that n can become a member, and returns its row without storing it.
// It serves both [Init], for which there is no cluster yet, and [MemberAdd].
func (n NewMember) checkAndBuildRow(t *txn) (*Member, *Error) {
	fingerprint, err := validateIdentityKey(n.Public)
	if err != nil {
		return nil, err
	}
	if isZeroNodeID(n.ID) {
		return nil, refuse(BadRequest, "malformed request: the new member's node ID is missing")
	}
	if err := ValidateName(n.Name); err != nil {
		return nil, err
	}
	if err := validateAddress(n.Addr); err != nil {
		return nil, err
	}

	if _, ok := t.Removed(n.ID); ok {
		return nil, refuse(Conflict,
			"node %v was removed from the cluster and cannot rejoin with the same ID: "+
				"join as a new node, with a new data directory", n.ID)
	}
	if err := t.checkIdentityUnused(fingerprint); err != nil {
		return nil, err
	}
	for m := range t.Members() {
		if m.ID == n.ID || m.Name == n.Name {
			return nil, refuse(Exists, "the name or ID is already used by member %s (ID %v)", m.Name, m.ID)
		}
	}
	if err := t.checkAddressUnused(n.Addr, n.ID); err != nil {
		return nil, err
	}
	cluster, clusterExists := t.Cluster()
	isOlderThanCluster := clusterExists && n.ReadsTo < cluster.Version
	if n.ReadsTo == 0 || isOlderThanCluster { // command versions start at 1
		return nil, refuse(WrongState,
			"the node's release is too old for this cluster (command versions up to %d): upgrade it first", n.ReadsTo)
	}

	return &Member{
		ID:          n.ID,
		Name:        n.Name,
		Public:      n.Public,
		Fingerprint: fingerprint,
		Addr:        n.Addr,
		ReadsTo:     n.ReadsTo,
		Added:       t.logIndex,
	}, nil
}

// checkIdentityUnused returns an error if the key with the given fingerprint cannot become a node
// key, because it belongs to a member, a client or an operator, or because the state records it as
// an earlier node key.
//
// Refusing earlier keys prevents a replay: if a member could rotate from key A to key B and back to
// A, its signed rotation from A to B would be valid a second time.
func (t *txn) checkIdentityUnused(fingerprint dkek.Fingerprint) *Error {
	if m, ok := t.MemberByFingerprint(fingerprint); ok {
		return refuse(Exists, "this key already belongs to member %s: each node needs its own node key", m.Name)
	}
	for removed := range t.RemovedMembers() {
		if removed.Fingerprint == fingerprint {
			return refuse(Exists, "this key belonged to the removed member %s and cannot be reused", removed.Name)
		}
	}
	// RemovedNodeKeys also covers the clusters from which this one was rebuilt.
	if slices.Contains(t.RemovedNodeKeys(), fingerprint) {
		return refuse(Exists, "this key belonged to a member that was removed before the rebuild, and cannot be reused")
	}
	for change := range t.MemberChanges(0 /* from */) {
		if change.Fingerprint == fingerprint {
			return refuse(Exists, "this key was previously used by node %v: generate a new one", change.Node)
		}
	}
	if client, ok := t.Client(fingerprint); ok {
		return refuse(Exists, "this key already belongs to client %s, so it cannot also be a node key", client.Name)
	}
	if operator, ok := t.Operator(fingerprint); ok {
		return refuse(Exists, "this key already belongs to operator %s, so it cannot also be a node key", operator.Name)
	}
	return nil
}

// appendMemberChange fills in the Number and Index of change and appends it to the history of the
// membership. If the history is full, it evicts the oldest entry.
func (t *txn) appendMemberChange(change MemberChange) {
	t.updateCluster(func(cluster *Cluster) { cluster.Changes++ }) // counts all entries, even evicted ones
	change.Number, change.Index = t.cluster().Changes, t.logIndex
	t.putRow(&change)
	t.trimTable(TableChanges, byPrimaryKey, MaxMemberChanges, nil /* canRemove */)
}

// MemberAdd is the command that adds a node to the cluster as a non-voter. An existing member
// proposes it on behalf of the joining node. It consumes a join token (see [Token]).
type MemberAdd struct {
	Member NewMember        `cbor:"1,keyasint"`
	Token  dkek.Fingerprint `cbor:"2,keyasint"` // fingerprint of the join token
	Signed Signed           `cbor:"3,keyasint"` // the joining node's [JoinStatement]
}

// Kind implements [Body].
func (*MemberAdd) Kind() Kind { return KindMemberAdd }

// A JoinStatement specifies which cluster a node joins, with which join token, and under which
// identity. The joining node signs it with its node key, in the signature domain [DomainJoin].
type JoinStatement struct {
	Cluster dkek.ClusterID   `cbor:"1,keyasint"`
	Token   dkek.Fingerprint `cbor:"2,keyasint"`
	Member  NewMember        `cbor:"3,keyasint"`
}

func (b *MemberAdd) apply(t *txn) (Value, *Error) {
	if err := t.requireMember(); err != nil {
		return Value{}, err
	}
	token, ok := t.Token(b.Token)
	if !ok {
		return Value{}, refuse(NotAllowed,
			"the join token is unknown or has already been used: ask an operator for a new one")
	}
	if t.now > token.Expires {
		return Value{}, refuse(Expired, "join token %s has expired: ask an operator for a new one", token.Name)
	}
	member, err := b.Member.checkAndBuildRow(t)
	if err != nil {
		return Value{}, err
	}

	// The signature shows that the joining node has the private key and has agreed to this command.
	var statement JoinStatement
	if err := b.Signed.verifyAndDecode(DomainJoin, b.Member.Public, &statement); err != nil {
		return Value{}, err
	}
	if statement.Cluster != t.cluster().ID || statement.Token != b.Token || !statement.Member.equal(b.Member) {
		return Value{}, refuse(NotAllowed,
			"malformed request: the join request was signed for another cluster, token or member")
	}
	if _, nonvoters := t.countVoters(); nonvoters >= MaxNonvoters {
		return Value{}, refuse(TooMany,
			"a cluster can have at most %d non-voting members: "+
				"wait for one to become a voter, or remove one that is not needed", MaxNonvoters)
	}

	member.Invited = token.Made // who created the join token
	t.putRow(member)
	t.removeRow(token)
	t.appendMemberChange(MemberChange{
		Action:      MemberChangeAdd,
		Node:        member.ID,
		Fingerprint: member.Fingerprint,
		Public:      member.Public,
		Signed:      &b.Signed,
	})
	t.audit("member add", member.Name, member.Fingerprint.String(),
		member.auditAttrs().with("token", token.Name+":"+token.Fingerprint.String()))
	return Value{}, nil
}

func (n NewMember) equal(other NewMember) bool {
	return n.ID == other.ID &&
		n.Name == other.Name &&
		string(n.Public) == string(other.Public) &&
		n.Addr == other.Addr &&
		n.ReadsTo == other.ReadsTo
}

func (v *View) countVoters() (voters, nonvoters int) {
	for m := range v.Members() {
		if m.Voter {
			voters++
		} else {
			nonvoters++
		}
	}
	return voters, nonvoters
}

// MemberPromote is the command that turns a non-voter into a voter. A member or an operator can
// request it. It has no effect on a member that is already a voter.
type MemberPromote struct {
	Node dkek.NodeID `cbor:"1,keyasint"`
}

// Kind implements [Body].
func (*MemberPromote) Kind() Kind { return KindMemberPromote }

func (b *MemberPromote) apply(t *txn) (Value, *Error) {
	if err := t.requireMemberOrOperator(); err != nil {
		return Value{}, err
	}
	m, err := t.lookupMember(b.Node)
	if err != nil {
		return Value{}, err
	}
	if m.Voter {
		return Value{}, nil
	}
	if voters, _ := t.countVoters(); voters >= MaxVoters {
		return Value{}, refuse(TooMany,
			"a cluster can have at most %d voting members, so %s remains a non-voting member", MaxVoters, m.Name)
	}

	promoted := *m
	promoted.Voter = true
	t.putRow(&promoted)
	t.audit("member promote", m.Name, "", m.auditAttrs())
	return Value{}, nil
}

// lookupMember returns the member with the given ID, or a [NotFound] error.
func (t *txn) lookupMember(id dkek.NodeID) (*Member, *Error) {
	if m, ok := t.Member(id); ok {
		return m, nil
	}
	return nil, refuse(NotFound, "node %v is not a member of the cluster", id)
}

// addressReuseSince is the first command version in which a member can take over the address of a
// removed member.
//
// The Raft library records a vote by the candidate's address alone, so a node that took over a
// candidate's address within one term could receive the votes meant for that candidate. Every
// build that supports this command version records the candidate's node ID as well.
const addressReuseSince = 5

// checkAddressUnused returns an error if the node with the given ID cannot use addr because
// another member has that address. Below [addressReuseSince], the addresses of removed members are
// refused as well.
func (t *txn) checkAddressUnused(addr string, id dkek.NodeID) *Error {
	for m := range t.Members() {
		if m.Addr == addr && m.ID != id {
			return refuse(Exists, "address %s is already used by member %s", addr, m.Name)
		}
	}
	if t.clusterVersion() >= addressReuseSince {
		return nil
	}
	for removed := range t.RemovedMembers() {
		if removed.Addr == addr && removed.ID != id {
			return refuse(Exists,
				"address %s belonged to the removed member %s and cannot be reused: choose another address",
				addr, removed.Name)
		}
	}
	return nil
}
