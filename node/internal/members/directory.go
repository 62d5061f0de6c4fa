package members

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"sync/atomic"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/transport"
)

// seedNodesFile is the file in the data directory that stores the seed nodes as a JSON array. Its name
// and the log messages call them sponsors.
const seedNodesFile = "sponsors"

// A SeedNode is a member that was listed in the authenticated response to this node's join request.
// A node that has just joined has an empty state, and so knows no members. It admits the seed nodes
// in order to receive the log from them.
type SeedNode struct {
	Node        string `json:"node"`        // node ID, in hexadecimal
	Fingerprint string `json:"fingerprint"` // of the member's node key
	Addr        string `json:"addr"`        // host:port
}

// identity converts s to a [MemberIdentity]. It returns false if the ID or fingerprint is malformed.
func (s SeedNode) identity() (MemberIdentity, bool) {
	fingerprint, err := transport.ParseFingerprint(s.Fingerprint)
	member := MemberIdentity{Fingerprint: dkek.Fingerprint(fingerprint), Addr: s.Addr}
	if err != nil {
		return member, false
	}
	ok := local.DecodeID(member.Node[:], s.Node)
	return member, ok
}

// A directory looks up which keys belong to members and clients, so that the transport can decide whose
// connections to admit. It implements [transport.Directory], and is safe for concurrent use.
//
// Its main source is the local copy of the replicated state. That copy can be empty or stale, however,
// and it catches up only if the node admits the leader. Three more sources therefore fill the gap,
// each only until the state has caught up with it:
//
//   - The seed nodes, after the node has joined the cluster.
//   - The startup list, after a restart. It has the members that the node saved in its previous run.
//   - The reported list, after another node has joined while this one was down. It has the new members
//     that a majority of the other members reported; see [Manager.startMemberDiscovery].
type directory struct {
	node *local.Node

	// SeedNodes has the seed nodes of this node's join, or is nil. They may be out of date, so use
	// trustedSeedNodes to decide whom to admit.
	SeedNodes atomic.Pointer[[]SeedNode]

	// CaughtUpBefore is true if, in an earlier run, the node applied the log entry that made it a member.
	// The evidence is that MemberListFile, a saved copy of the state's members, lists this node. The field
	// is set only when that file is loaded, and not when the current process catches up.
	CaughtUpBefore atomic.Bool

	// StartupList is the content of MemberListFile when the node started, or nil if there was none.
	// startupListIfNewer resets it to nil once the state has caught up with it.
	StartupList atomic.Pointer[MemberList]

	reportedList    atomic.Pointer[MemberList] // nil if there is none, or if it has expired
	savedList       atomic.Pointer[MemberList] // the current content of MemberListFile, or nil
	unknownPeerSeen chan struct{}              // triggers member discovery
	AddressBook     *addressBook               // the addresses at which members may be found
}

// NewDirectory returns a directory for node, with the address book loaded from the data directory.
// Call [directory.Load] to load the startup list and the seed nodes as well.
func NewDirectory(node *local.Node) *directory {
	book, err := openAddressBook(node.Files())
	if err != nil {
		node.Logger().Warn(
			"addresses: cannot read the saved addresses; using only those in the cluster's member list. "+
				"If a member has moved and stays unreachable, add its address to the peers setting",
			"reason", err)
	}
	return &directory{node: node, unknownPeerSeen: make(chan struct{}, 1), AddressBook: book}
}

// IsMember reports whether f is the node key of a member. If f belongs neither to a member nor to a
// client, IsMember also triggers member discovery, since this node may have missed a join.
func (d *directory) IsMember(f transport.Fingerprint) bool {
	// startupListIfNewer returns a list only while the state is older than that list. Such a state may
	// still have a key that was rotated or removed since, so it is not consulted.
	if d.startupListIfNewer() == nil {
		if _, ok := d.node.View().MemberByFingerprint(dkek.Fingerprint(f)); ok {
			return true
		}
	}
	for _, seed := range d.trustedSeedNodes() {
		if seed.Fingerprint == f.String() {
			return true
		}
	}
	if d.isInReportedOrStartupList(f) {
		return true
	}

	if !d.IsClient(f) {
		d.SignalUnknownPeer()
	}
	return false
}

// IsClient reports whether f is the key of an operator, or of a client that authenticates with its
// key and has not expired.
func (d *directory) IsClient(f transport.Fingerprint) bool {
	view := d.node.View()
	if client, ok := view.Client(dkek.Fingerprint(f)); ok {
		return client.Auth == fsm.AuthKey && !client.Expired(d.node.ExpiryTime(view))
	}
	_, isOperator := view.Operator(dkek.Fingerprint(f))
	return isOperator
}

// WasMember reports whether f is the node key of a removed member. It returns false while the state
// is older than the startup list, because the state's list of removed members may be out of date.
func (d *directory) WasMember(f transport.Fingerprint) bool {
	if d.startupListIfNewer() != nil {
		return false
	}
	for removed := range d.node.View().RemovedMembers() {
		if removed.Fingerprint == dkek.Fingerprint(f) {
			return true
		}
	}
	return false
}

// MemberAt returns the fingerprint of the member that is listed with exactly the address addr. It
// does not consult the address book.
func (d *directory) MemberAt(addr string) (transport.Fingerprint, bool) {
	if list := d.startupListIfNewer(); list != nil {
		if i := slices.IndexFunc(list.Members, func(m MemberIdentity) bool { return m.Addr == addr }); i >= 0 {
			return transport.Fingerprint(list.Members[i].Fingerprint), true
		}
	}
	for member := range d.node.View().Members() {
		if member.Addr == addr {
			return transport.Fingerprint(member.Fingerprint), true
		}
	}
	for _, seed := range d.trustedSeedNodes() {
		if seed.Addr == addr {
			fingerprint, err := transport.ParseFingerprint(seed.Fingerprint)
			return fingerprint, err == nil
		}
	}
	member, ok := d.findInReportedOrStartupList(func(m MemberIdentity) bool { return m.Addr == addr })
	return transport.Fingerprint(member.Fingerprint), ok
}

// startupListIfNewer returns the startup list, or nil if there is none. Once the state has caught up
// with that list, it discards the list and returns nil.
func (d *directory) startupListIfNewer() *MemberList {
	list := d.StartupList.Load()
	if list != nil && d.node.View().Index() >= list.Index {
		d.StartupList.CompareAndSwap(list, nil)
		return nil
	}
	return list
}

// trustedSeedNodes returns the seed nodes until the state lists this node for the first time, and
// then discards them.
//
// Their file remains, and after a restart the state can be empty again until the log has been replayed.
// A seed node may have been removed from the cluster by then. d.CaughtUpBefore therefore keeps the seed
// nodes from being trusted a second time.
func (d *directory) trustedSeedNodes() []SeedNode {
	seeds := d.SeedNodes.Load()
	if seeds == nil || d.CaughtUpBefore.Load() {
		return nil
	}
	if _, ok := d.node.View().Member(d.node.ID()); ok {
		d.SeedNodes.Store(nil)
		return nil
	}
	return *seeds
}

// SaveSeedNodes sets the seed nodes from a join response. It persists them first, in case the node
// restarts before it has caught up.
func (d *directory) SaveSeedNodes(seeds []SeedNode) error {
	content, err := json.Marshal(seeds)
	if err != nil {
		return err
	}
	if err := d.node.Files().Write(seedNodesFile, content); err != nil {
		return fmt.Errorf("node: join: %w", err)
	}
	d.SeedNodes.Store(&seeds)
	return nil
}

// MemberListFile is the file in the data directory that stores the [MemberList] of this node's
// state, in deterministic CBOR. A restarted node needs it to know which peers to admit before
// its log has been replayed.
const MemberListFile = "members"

// SaveMemberList writes list to [MemberListFile], where it becomes the startup list of the next run.
func (d *directory) SaveMemberList(list MemberList) error {
	content, err := local.WireEncoder.Marshal(list)
	if err != nil {
		return fmt.Errorf("node: encode the member list: %w", err)
	}
	if err := d.node.Files().Write(MemberListFile, content); err != nil {
		return fmt.Errorf("node: save the member list: %w", err)
	}
	d.savedList.Store(&list)
	return nil
}

// SavedMemberList returns the content of [MemberListFile], or nil if there is none. The caller must not modify it.
func (d *directory) SavedMemberList() *MemberList { return d.savedList.Load() }

// savedFingerprint returns the fingerprint that [MemberListFile] has for a member, or zero if the
// file does not list that member.
func (d *directory) savedFingerprint(id dkek.NodeID) dkek.Fingerprint {
	if list := d.savedList.Load(); list != nil {
		for _, member := range list.Members {
			if member.Node == id {
				return member.Fingerprint
			}
		}
	}
	return dkek.Fingerprint{}
}

// loadMemberList loads [MemberListFile] as the startup list, and sets d.CaughtUpBefore from it.
func (d *directory) loadMemberList() error {
	content, err := d.node.Files().Read(MemberListFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("node: read the member list: %w", err)
	}
	var list MemberList
	if err := local.WireDecoder.Unmarshal(content, &list); err != nil {
		// Start anyway, since the state and the other members provide the same information.
		d.node.Logger().Warn("members: the saved member list is damaged; starting without it, "+
			"and it will be recreated automatically",
			"file", MemberListFile, "reason", err)
		return nil
	}

	d.StartupList.Store(&list)
	isSelf := func(m MemberIdentity) bool { return m.Node == d.node.ID() }
	d.CaughtUpBefore.Store(slices.ContainsFunc(list.Members, isSelf))
	d.savedList.Store(&list)
	return nil
}

// Load loads the startup list and the seed nodes from the data directory. A missing file is not an
// error, and a file that cannot be decoded is ignored with a warning.
func (d *directory) Load() error {
	if err := d.loadMemberList(); err != nil {
		return err
	}
	return d.loadSeedNodes()
}

// loadSeedNodes sets d.SeedNodes from [seedNodesFile].
func (d *directory) loadSeedNodes() error {
	content, err := d.node.Files().Read(seedNodesFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("node: read the member list that was saved when this node joined: %w", err)
	}
	var seeds []SeedNode
	if err := json.Unmarshal(content, &seeds); err != nil {
		// Start anyway, since the seed nodes are needed only until the node has caught up once. If it
		// never did, the operator has to repeat the join with a new join token.
		d.node.Logger().Warn("sponsors: the member list that was saved when this node joined is damaged and is "+
			"ignored; if this node does not catch up, "+
			"join it again with an empty data directory"+hints.KeepDataDir,
			"file", seedNodesFile, "reason", err)
		return nil
	}
	d.SeedNodes.Store(&seeds)
	return nil
}
