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
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/transport"
)

const seedNodesFile = "sponsors"

// SeedNode is a member that the authenticated answer to a join named. A joiner accepts Raft from
// its sponsors until it has caught up.
type SeedNode struct {
	Node        string `json:"node"`
	Fingerprint string `json:"fingerprint"`
	Addr        string `json:"addr"`
}

func (s SeedNode) identity() (MemberIdentity, bool) {
	f, err := transport.ParseFingerprint(s.Fingerprint)
	m := MemberIdentity{Fingerprint: dkek.Fingerprint(f), Addr: s.Addr}
	return m, err == nil && local.DecodeID(m.Node[:], s.Node)
}

// directory tells the transport, from the local state, which member or client has a key.
type directory struct {
	node            *local.Node
	SeedNodes       atomic.Pointer[[]SeedNode] // nil once the state knows this node
	CaughtUpBefore  atomic.Bool                // the state knew this node before the last start: the sponsors are out of date
	StartupList     atomic.Pointer[MemberList]
	reportedList    atomic.Pointer[MemberList] // from a majority of the others, for a minute
	savedList       atomic.Pointer[MemberList] // what the file has
	unknownPeerSeen chan struct{}              // signals that an unknown peer called
	AddressBook     *addressBook
	// RemovedVoters has the removed members that a recovery must ask. A node that runs never sets it.
	RemovedVoters atomic.Pointer[[]*fsm.Member]

	legacyLeaderTerm atomic.Uint64 // the last term whose leader did not know MethodReadIndexInTerm
}

func NewDirectory(n *local.Node) *directory {
	book, err := openAddressBook(n.Files())
	if err != nil {
		n.Logger().Warn("addresses: the file cannot be read: the other members' addresses are known from the table of members only", "reason", err)
	}
	return &directory{node: n, unknownPeerSeen: make(chan struct{}, 1), AddressBook: book}
}

// IsMember implements transport.Directory.
func (d *directory) IsMember(f transport.Fingerprint) bool {
	if d.startupListIfNewer() == nil { // otherwise a key that was rotated or removed since would be accepted
		if _, ok := d.node.View().MemberByFingerprint(dkek.Fingerprint(f)); ok {
			return true
		}
	}
	for _, s := range d.trustedSeedNodes() {
		if s.Fingerprint == f.String() {
			return true
		}
	}
	hasKey := func(m *fsm.Member) bool { return m.Fingerprint == dkek.Fingerprint(f) }
	if leaving := d.RemovedVoters.Load(); d.isInNewerLists(f) || leaving != nil && slices.ContainsFunc(*leaving, hasKey) {
		return true
	}
	if !d.IsClient(f) {
		d.SignalUnknownPeer()
	}
	return false
}

// IsClient implements transport.Directory.
func (d *directory) IsClient(f transport.Fingerprint) bool {
	view := d.node.View()
	if c, ok := view.Client(dkek.Fingerprint(f)); ok {
		return c.Auth == fsm.AuthKey && !c.Expired(view.Now(d.node.Now()))
	}
	_, ok := view.Operator(dkek.Fingerprint(f))
	return ok
}

// WasMember implements transport.Directory.
func (d *directory) WasMember(f transport.Fingerprint) bool {
	if d.startupListIfNewer() != nil {
		return false // what this state says may be out of date
	}
	for removed := range d.node.View().RemovedMembers() {
		if removed.Fingerprint == dkek.Fingerprint(f) {
			return true
		}
	}
	return false
}

// MemberAt implements transport.Directory.
func (d *directory) MemberAt(addr string) (transport.Fingerprint, bool) {
	if list := d.startupListIfNewer(); list != nil {
		if i := slices.IndexFunc(list.Members, func(m MemberIdentity) bool { return m.Addr == addr }); i >= 0 {
			return transport.Fingerprint(list.Members[i].Fingerprint), true
		}
	}
	for m := range d.node.View().Members() {
		if m.Addr == addr {
			return transport.Fingerprint(m.Fingerprint), true
		}
	}
	for _, s := range d.trustedSeedNodes() {
		if s.Addr == addr {
			f, err := transport.ParseFingerprint(s.Fingerprint)
			return f, err == nil
		}
	}
	m, ok := d.findInNewerLists(func(m MemberIdentity) bool { return m.Addr == addr })
	return transport.Fingerprint(m.Fingerprint), ok
}

// trustedSeedNodes returns the sponsors, until the state has known this node once. After that it returns
// none, even if a start begins with an empty state: a sponsor may have been removed since.
func (d *directory) trustedSeedNodes() []SeedNode {
	sponsors := d.SeedNodes.Load()
	if sponsors == nil || d.CaughtUpBefore.Load() {
		return nil
	}
	if _, ok := d.node.View().Member(d.node.ID()); ok {
		d.SeedNodes.Store(nil)
		return nil
	}
	return *sponsors
}

// SaveSeedNodes keeps the sponsors that a join's answer named, also across a restart.
func (d *directory) SaveSeedNodes(sponsors []SeedNode) error {
	content, err := json.Marshal(sponsors)
	if err != nil {
		return err
	}
	if err := d.node.Files().Write(seedNodesFile, content); err != nil {
		return fmt.Errorf("node: join: %w", err)
	}
	d.SeedNodes.Store(&sponsors)
	return nil
}

// MemberListFile has the members as of the last change that this node saw: the deterministic CBOR
// of a MemberList. A node that is started again must know which peers to admit before its log
// says so.
const MemberListFile = "members"

// SaveMemberList writes the members to disk, for the next start.
func (d *directory) SaveMemberList(list MemberList) error {
	content, err := local.WireEncoder.Marshal(list)
	if err == nil {
		err = d.node.Files().Write(MemberListFile, content)
	}
	if err != nil {
		return fmt.Errorf("node: members: %w", err)
	}
	d.savedList.Store(&list)
	return nil
}

// savedFingerprint is a member's key in MemberListFile; zero for none.
func (d *directory) savedFingerprint(id dkek.NodeID) dkek.Fingerprint {
	if list := d.savedList.Load(); list != nil {
		for _, m := range list.Members {
			if m.Node == id {
				return m.Fingerprint
			}
		}
	}
	return dkek.Fingerprint{}
}

// loadMemberList reads who was a member when this node ran last. That counts until the node's state has
// come as far again.
func (d *directory) loadMemberList() error {
	content, err := d.node.Files().Read(MemberListFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("node: members: %w", err)
	}
	var list MemberList
	if err := local.WireDecoder.Unmarshal(content, &list); err != nil {
		// This is no reason to refuse the start: the state and the members themselves say it
		// too.
		d.node.Logger().Warn("members: the file is damaged and is ignored", "file", MemberListFile, "reason", err)
		return nil
	}
	d.StartupList.Store(&list)
	d.CaughtUpBefore.Store(slices.ContainsFunc(list.Members, func(m MemberIdentity) bool { return m.Node == d.node.ID() }))
	d.savedList.Store(&list)
	return nil
}

// Load reads the sponsors of a join that has not caught up yet.
func (d *directory) Load() error {
	if err := d.loadMemberList(); err != nil {
		return err
	}
	content, err := d.node.Files().Read(seedNodesFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("node: sponsors: %w", err)
	}
	var sponsors []SeedNode
	if err := json.Unmarshal(content, &sponsors); err != nil {
		// Sponsors are of use only until the state has arrived once. If a join was cut off
		// before that, it is repeated with another token.
		d.node.Logger().Warn("sponsors: the file is damaged and is ignored: if this node does not catch up, join it again with an empty data folder",
			"file", seedNodesFile, "reason", err)
		return nil
	}
	d.SeedNodes.Store(&sponsors)
	return nil
}
