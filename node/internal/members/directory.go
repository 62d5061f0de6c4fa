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

const sponsorsFile = "sponsors"

// Sponsor is a member that the authenticated answer to a join named. A joiner accepts Raft from
// its sponsors until it has caught up.
type Sponsor struct {
	Node        string `json:"node"`
	Fingerprint string `json:"fingerprint"`
	Addr        string `json:"addr"`
}

func (s Sponsor) identity() (MemberIdentity, bool) {
	f, err := transport.ParseFingerprint(s.Fingerprint)
	m := MemberIdentity{Fingerprint: dkek.Fingerprint(f), Addr: s.Addr}
	return m, err == nil && local.DecodeID(m.Node[:], s.Node)
}

// directory tells the transport, from the local state, which member or client has a key.
type directory struct {
	node     *local.Node
	Sponsors atomic.Pointer[[]Sponsor] // nil once the state knows this node
	CaughtUp atomic.Bool               // the state knew this node before the last start: the sponsors are out of date
	Learned  atomic.Pointer[MemberList]
	reported atomic.Pointer[MemberList] // from a majority of the others, for a minute
	written  atomic.Pointer[MemberList] // what the file has
	unknown  chan struct{}              // signals that an unknown peer called
	Book     *addressBook
	// Leaving has the removed members that a recovery must ask. A node that runs never sets it.
	Leaving atomic.Pointer[[]*fsm.Member]

	oldLeaderTerm atomic.Uint64 // the last term whose leader did not know MethodReadInTerm
}

func NewDirectory(n *local.Node) *directory {
	book, err := openAddressBook(n.Files())
	if err != nil {
		n.Logger().Warn("addresses: the file cannot be read: the other members' addresses are known from the table of members only", "reason", err)
	}
	return &directory{node: n, unknown: make(chan struct{}, 1), Book: book}
}

// IsMember implements transport.Directory.
func (d *directory) IsMember(f transport.Fingerprint) bool {
	if d.behind() == nil { // otherwise a key that was rotated or removed since would be accepted
		if _, ok := d.node.View().MemberByFingerprint(dkek.Fingerprint(f)); ok {
			return true
		}
	}
	for _, s := range d.trusted() {
		if s.Fingerprint == f.String() {
			return true
		}
	}
	hasKey := func(m *fsm.Member) bool { return m.Fingerprint == dkek.Fingerprint(f) }
	if leaving := d.Leaving.Load(); d.knows(f) || leaving != nil && slices.ContainsFunc(*leaving, hasKey) {
		return true
	}
	if !d.IsClient(f) {
		d.NoteUnknown()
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
	if d.behind() != nil {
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
	if list := d.behind(); list != nil {
		if i := slices.IndexFunc(list.Members, func(m MemberIdentity) bool { return m.Addr == addr }); i >= 0 {
			return transport.Fingerprint(list.Members[i].Fingerprint), true
		}
	}
	for m := range d.node.View().Members() {
		if m.Addr == addr {
			return transport.Fingerprint(m.Fingerprint), true
		}
	}
	for _, s := range d.trusted() {
		if s.Addr == addr {
			f, err := transport.ParseFingerprint(s.Fingerprint)
			return f, err == nil
		}
	}
	m, ok := d.learnt(func(m MemberIdentity) bool { return m.Addr == addr })
	return transport.Fingerprint(m.Fingerprint), ok
}

// trusted returns the sponsors, until the state has known this node once. After that it returns
// none, even if a start begins with an empty state: a sponsor may have been removed since.
func (d *directory) trusted() []Sponsor {
	sponsors := d.Sponsors.Load()
	if sponsors == nil || d.CaughtUp.Load() {
		return nil
	}
	if _, ok := d.node.View().Member(d.node.ID()); ok {
		d.Sponsors.Store(nil)
		return nil
	}
	return *sponsors
}

// Sponsor keeps the sponsors that a join's answer named, also across a restart.
func (d *directory) Sponsor(sponsors []Sponsor) error {
	content, err := json.Marshal(sponsors)
	if err != nil {
		return err
	}
	if err := d.node.Files().Write(sponsorsFile, content); err != nil {
		return fmt.Errorf("node: join: %w", err)
	}
	d.Sponsors.Store(&sponsors)
	return nil
}

// MembersFile has the members as of the last change that this node saw: the deterministic CBOR
// of a MemberList. A node that is started again must know which peers to admit before its log
// says so.
const MembersFile = "members"

// Remember writes the members to disk, for the next start.
func (d *directory) Remember(list MemberList) error {
	content, err := local.WireEncoder.Marshal(list)
	if err == nil {
		err = d.node.Files().Write(MembersFile, content)
	}
	if err != nil {
		return fmt.Errorf("node: members: %w", err)
	}
	d.written.Store(&list)
	return nil
}

// writtenKey is a member's key in MembersFile; zero for none.
func (d *directory) writtenKey(id dkek.NodeID) dkek.Fingerprint {
	if list := d.written.Load(); list != nil {
		for _, m := range list.Members {
			if m.Node == id {
				return m.Fingerprint
			}
		}
	}
	return dkek.Fingerprint{}
}

// recall reads who was a member when this node ran last. That counts until the node's state has
// come as far again.
func (d *directory) recall() error {
	content, err := d.node.Files().Read(MembersFile)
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
		d.node.Logger().Warn("members: the file is damaged and is ignored", "file", MembersFile, "reason", err)
		return nil
	}
	d.Learned.Store(&list)
	d.CaughtUp.Store(slices.ContainsFunc(list.Members, func(m MemberIdentity) bool { return m.Node == d.node.ID() }))
	d.written.Store(&list)
	return nil
}

// Load reads the sponsors of a join that has not caught up yet.
func (d *directory) Load() error {
	if err := d.recall(); err != nil {
		return err
	}
	content, err := d.node.Files().Read(sponsorsFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("node: sponsors: %w", err)
	}
	var sponsors []Sponsor
	if err := json.Unmarshal(content, &sponsors); err != nil {
		// Sponsors are of use only until the state has arrived once. If a join was cut off
		// before that, it is repeated with another token.
		d.node.Logger().Warn("sponsors: the file is damaged and is ignored: if this node does not catch up, join it again with an empty data folder",
			"file", sponsorsFile, "reason", err)
		return nil
	}
	d.Sponsors.Store(&sponsors)
	return nil
}
