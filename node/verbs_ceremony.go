package node

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// CeremonyOptions are the terms of a ceremony. Every field has a default.
type CeremonyOptions struct {
	// ID makes a repetition harmless: if a ceremony was already opened with this ID, it
	// is returned unchanged. Zero draws a new one.
	ID      fsm.CeremonyID
	Purpose string // up to 256 bytes, signed by the operators
	Reason  string // up to 1024 bytes, signed by the operators
	// Expires is how long the ceremony may take, at most 24 hours; 0 is one hour.
	Expires time.Duration
	// Holders are the nodes that will hold shares: at create and reshare, and at
	// provision for the successor. If it is empty, all members will, and at a successor
	// all except Replaces.
	Holders []dkek.NodeID
	// Threshold is how many holders it takes to put the DKEK together; 0 is the lowest
	// number that the policy allows, a majority.
	Threshold int
	// Node is the node whose device is provisioned or drilled; zero is this node.
	Node dkek.NodeID
	// Successor, at provision, adds a reshare to Holders, which the same approvals cover.
	Successor bool
	// Replaces, at provision, is the lost holder that the successor leaves out. It
	// implies Successor.
	Replaces dkek.NodeID
	// Sharing, at drill, is the staged sharing to prove; zero is the one in force.
	Sharing fsm.SharingRef
	// Sample, at drill, is the number of keys that are restored and proven; 0 is 10.
	Sample int
	// NewDKEK, at provision, gives the device the DKEK in force while keys are wrapped only under the former
	// one. It then makes keys, and loads those only after their rewrap.
	NewDKEK bool
	// IfChanged, at govern and key rule, opens nothing and returns [ErrUnchanged] if what is asked for is
	// already in force. Without it such a ceremony voids open requests, as any change does.
	IfChanged bool
	// AcceptOutage, at provision and at the deal of a rekey, permits erasing the last device that serves a key.
	// It needs command version 12, and other ceremonies refuse it.
	AcceptOutage bool
	// AllowCollection, at escrow, lets the operators who open or approve it fetch its files over the port.
	// It needs command version 12, and other ceremonies refuse it.
	AllowCollection bool
}

// CeremonyInfo is a ceremony from the point of view of this node. Open, in the embedded
// row, has the exact bytes that operators sign.
type CeremonyInfo struct {
	fsm.Ceremony
	Terms  *fsm.CeremonyRequest // Open, parsed
	Needed int                  // the number of approvals that are necessary; 0 for a reshare that cites others
	Steps  []CeremonyStep
	// Doing is what this node is doing, and Trouble why its last try failed.
	Doing   string
	Trouble string
	// Successor is the reshare that followed a provision; zero if there is none yet.
	Successor fsm.CeremonyID
	Index     uint64 // the applied index at which this was read
	// Warnings say what is unwise about it, while it waits for approvals. Show them to each approver.
	Warnings []string
}

// CeremonyStep is one task of one node in a ceremony.
type CeremonyStep struct {
	Node dkek.NodeID
	Name string // of the node
	What string // "deal", "hold", "prove", "import", "rewrap", "check", "write", or for a person "write NAME"
	Done bool
}

// ImportPart says at which node share files (.pbe) of an existing DKEK are entered, and how many.
type ImportPart struct {
	Node  dkek.NodeID
	Files int // 1 to fsm.MaxShareFiles
}

// toCeremonyInfo returns the public form of a ceremony.
func toCeremonyInfo(internal *ceremony.Info, err error) (*CeremonyInfo, error) {
	if internal == nil || err != nil {
		return nil, err
	}
	info := &CeremonyInfo{Ceremony: internal.Ceremony, Terms: internal.Terms, Needed: internal.Needed, Doing: internal.Doing, Trouble: internal.Trouble,
		Successor: internal.Successor, Index: internal.Index, Warnings: internal.Warnings}
	for _, step := range internal.Steps {
		info.Steps = append(info.Steps, CeremonyStep(step))
	}
	return info, nil
}

func toInternalParts(parts []ImportPart) []ceremony.ImportPart {
	internal := make([]ceremony.ImportPart, len(parts))
	for i, part := range parts {
		internal[i] = ceremony.ImportPart(part)
	}
	return internal
}

// OpenEscrow opens the ceremony in which t holders deal shares of the DKEK to people. Any
// Options.Threshold of these people can then put the DKEK together: at least 2. Each
// person names a holder as Writer, and that node writes the person's file. Zero is this
// node, or if it holds no share, the first node that deals.
func (n *Node) OpenEscrow(ctx context.Context, people []fsm.EscrowPerson, options CeremonyOptions) (*CeremonyInfo, error) {
	if _, err := n.local.Membership(); err != nil {
		return nil, err
	}
	return toCeremonyInfo(n.ceremonies.OpenEscrow(ctx, people, ceremony.Options(options)))
}

// EscrowFile returns a person's file in the open escrow, for this node to write. The file
// has what each dealer encrypted for the person; no node can open it. Another call
// returns another file with the same share, until one is recorded ([Node.EscrowWritten]).
func (n *Node) EscrowFile(ctx context.Context, id fsm.CeremonyID, name string) ([]byte, error) {
	if _, err := n.local.Membership(); err != nil {
		return nil, err
	}
	return n.ceremonies.BuildEscrowFile(ctx, n.local.SelfCaller(), id, name)
}

// EscrowWritten records that a person's file is on this node's machine: written, synced
// and read back. file is the SHA-256 of its content. A repetition is not an error, even
// if the first call ended the escrow. A different file is fsm.Exists.
func (n *Node) EscrowWritten(ctx context.Context, id fsm.CeremonyID, name string, file dkek.Hash) error {
	if _, err := n.local.Membership(); err != nil {
		return err
	}
	return n.ceremonies.RecordFileWritten(ctx, id, name, file)
}

// OpenExport opens the ceremony in which each of t holders writes its partial of one quorum
// into a share file (.pbe), at its own node ([Node.ExportShare]). For any SmartCard-HSM,
// those t files are a DKEK of t shares. No node writes more than one of them.
// Options.Holders are the t holders; if it is empty, the first t that can give their share.
func (n *Node) OpenExport(ctx context.Context, options CeremonyOptions) (*CeremonyInfo, error) {
	if _, err := n.local.Membership(); err != nil {
		return nil, err
	}
	return toCeremonyInfo(n.ceremonies.OpenDKEKExport(ctx, ceremony.Options(options)))
}

// ExportShare encrypts this node's partial of the open export under a share key
// (keyblob.NewShareKey), and returns the share file. It first records the release, only
// once for any number of calls. The caller wipes the key, writes the file, and reports
// that with [Node.ShareWritten].
func (n *Node) ExportShare(ctx context.Context, key *hsm.Secret) (fsm.CeremonyID, []byte, error) {
	if _, err := n.local.Membership(); err != nil {
		return fsm.CeremonyID{}, nil, err
	}
	return n.ceremonies.ExportShare(ctx, n.local.SelfCaller(), key)
}

// ShareWritten records that the file which this node released in a ceremony is on its
// machine: written, synced and read back. file is the SHA-256 of its content. A repetition
// is not an error, even if the first call ended the export. A different file is fsm.Exists.
func (n *Node) ShareWritten(ctx context.Context, id fsm.CeremonyID, file dkek.Hash) error {
	if _, err := n.local.Membership(); err != nil {
		return err
	}
	return n.ceremonies.RecordFileWritten(ctx, id, "", file)
}

// OpenImport opens the create ceremony of a cluster whose DKEK exists already. After
// operators have approved it, the node of each part waits for its shares
// ([Node.EnterShares]) and deals them. They leave the node only as sub-shares. kcv is the
// check value that all parts together must give. It is zero if nobody knows it; then a
// missing part is not noticed.
func (n *Node) OpenImport(ctx context.Context, parts []ImportPart, kcv dkek.KCV, options CeremonyOptions) (*CeremonyInfo, error) {
	if _, err := n.local.Membership(); err != nil {
		return nil, err
	}
	return toCeremonyInfo(n.ceremonies.OpenDKEKImport(ctx, toInternalParts(parts), kcv, ceremony.Options(options)))
}

// OpenReshareFrom opens the reshare of a cluster that has too few shares left. It does not
// use the shares of the sharing in force, which may be lost, but shares that people enter at
// the node of each part ([Node.EnterShares]). Together they must be the DKEK in force, which
// is proven by its check value and by restoring a key. Otherwise the ceremony fails, and
// nothing has changed. From then on the origin of the DKEK is imported.
func (n *Node) OpenReshareFrom(ctx context.Context, parts []ImportPart, options CeremonyOptions) (*CeremonyInfo, error) {
	if _, err := n.local.Membership(); err != nil {
		return nil, err
	}
	return toCeremonyInfo(n.ceremonies.OpenReshareFromFiles(ctx, toInternalParts(parts), ceremony.Options(options)))
}

// EnterShares deals the shares from this node's share files, for the open import or
// reshare from files. It takes as many shares as were approved for this node, dkek.Size
// bytes each. A share is the content of a .pbe file, or any other part whose XOR with the
// others is the DKEK. The caller wipes the shares. EnterShares returns the ceremony. If
// the process ends before the dealing is recorded, the shares must be entered again.
func (n *Node) EnterShares(ctx context.Context, shares []*dkek.Secret) (fsm.CeremonyID, error) {
	if _, err := n.local.Membership(); err != nil {
		return fsm.CeremonyID{}, err
	}
	return n.ceremonies.EnterShares(ctx, shares)
}

// Ceremony returns a ceremony by its ID, from this node's state.
func (n *Node) Ceremony(ctx context.Context, id fsm.CeremonyID) (*CeremonyInfo, error) {
	if !n.local.IsMember() {
		if n.local.StateMayBeIncomplete() {
			return nil, n.local.NotJoinedError()
		}
		return nil, local.CeremonyNotFound(id)
	}
	return toCeremonyInfo(n.ceremonies.Get(ctx, id))
}

// Ceremonies returns all ceremonies in the state, the newest first.
func (n *Node) Ceremonies() []*CeremonyInfo {
	if !n.local.IsMember() {
		return nil
	}
	var list []*CeremonyInfo
	for _, internal := range n.ceremonies.List() {
		info, _ := toCeremonyInfo(internal, nil)
		list = append(list, info)
	}
	return list
}

// Approve submits an operator's signature over the exact bytes of a ceremony request.
func (n *Node) Approve(ctx context.Context, id fsm.CeremonyID, approval fsm.Approval) error {
	if _, err := n.local.Membership(); err != nil {
		return err
	}
	return n.ceremonies.Approve(ctx, n.local.SelfCaller(), fsm.RequestID{}, id, approval)
}

// Deny ends a ceremony for an operator. The operator signs the exact bytes of its request,
// in the domain fsm.DomainDeny. The reason is not signed. A ceremony that removes an operator
// or an approver may stay open: see [fsm.CeremonyDeny].
func (n *Node) Deny(ctx context.Context, id fsm.CeremonyID, denial fsm.Approval, reason string) error {
	if _, err := n.local.Membership(); err != nil {
		return err
	}
	return n.ceremonies.Deny(ctx, n.local.SelfCaller(), fsm.RequestID{}, id, denial, reason)
}

// OpenCreate opens the ceremony that deals the DKEK and provisions the device of every
// holder. It waits for the approvals of operators.
func (n *Node) OpenCreate(ctx context.Context, options CeremonyOptions) (*CeremonyInfo, error) {
	if _, err := n.local.Membership(); err != nil {
		return nil, err
	}
	return toCeremonyInfo(n.ceremonies.OpenCreate(ctx, ceremony.Options(options)))
}

// OpenReshare opens the ceremony that deals the shares again: after a member was added or
// removed, for another threshold, or if a holder is suspected.
func (n *Node) OpenReshare(ctx context.Context, options CeremonyOptions) (*CeremonyInfo, error) {
	if _, err := n.local.Membership(); err != nil {
		return nil, err
	}
	return toCeremonyInfo(n.ceremonies.OpenReshare(ctx, ceremony.Options(options)))
}

// OpenProvision opens the ceremony that puts the DKEK into the blank device of one node.
// It is refused if too few holders can give their share.
func (n *Node) OpenProvision(ctx context.Context, options CeremonyOptions) (*CeremonyInfo, error) {
	if _, err := n.local.Membership(); err != nil {
		return nil, err
	}
	return toCeremonyInfo(n.ceremonies.OpenProvision(ctx, ceremony.Options(options)))
}

// OpenDrill opens the ceremony that proves shares and a sample of keys in a scratch
// device. It can also prove a staged sharing.
func (n *Node) OpenDrill(ctx context.Context, options CeremonyOptions) (*CeremonyInfo, error) {
	if _, err := n.local.Membership(); err != nil {
		return nil, err
	}
	return toCeremonyInfo(n.ceremonies.OpenDrill(ctx, ceremony.Options(options)))
}

// OpenGovern opens the ceremony that changes the operators, the number of approvals, or
// the policy. The previous operators approve it.
func (n *Node) OpenGovern(ctx context.Context, proposal fsm.Proposal, options CeremonyOptions) (*CeremonyInfo, error) {
	if _, err := n.local.Membership(); err != nil {
		return nil, err
	}
	return toCeremonyInfo(n.ceremonies.OpenOperatorChange(ctx, proposal, ceremony.Options(options)))
}
