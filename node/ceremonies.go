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

// CeremonyOptions are the parameters of a ceremony. Every field has a default.
//
// A ceremony is a sensitive operation, such as moving shares of the DKEK, that needs signed approvals. A method
// such as [Node.OpenCreate] commits the request and returns. The nodes perform the ceremony once enough
// approvals have been submitted with [Node.Approve], and [Node.Ceremony] reports its progress.
//
// Each kind of ceremony is named after the method that opens it: a create, a reshare, a provision and so on.
// A provision can have a successor: a reshare that follows automatically, for example to replace a lost holder.
type CeremonyOptions struct {
	// ID makes the call idempotent: if a ceremony with this ID has already been opened, it is returned
	// unchanged. If ID is zero, a new one is generated.
	ID      fsm.CeremonyID
	Purpose string // up to 256 bytes, signed by the operators
	Reason  string // up to 1024 bytes, signed by the operators
	// Expires is how long the ceremony may take. The default is one hour, and the maximum is 24 hours.
	Expires time.Duration
	// Holders are the nodes that will hold shares after a create, a reshare, or the successor of a provision.
	// The default is all members, except Replaces in the case of a successor. There is no default if the
	// current shares were dealt without a node that was a member at that time.
	Holders []dkek.NodeID
	// Threshold is the number of holders needed to reconstruct the DKEK. The default is the lowest number that
	// the policy allows, a majority. If the current threshold was raised above that minimum, it is retained.
	Threshold int
	// Node is the node whose device is provisioned or drilled. The default is this node.
	Node dkek.NodeID
	// Successor makes a reshare to Holders follow a provision. The same approvals cover both ceremonies.
	Successor bool
	// Replaces is the lost holder that the successor of a provision leaves out. It implies Successor.
	Replaces dkek.NodeID
	// Sharing is the staged (not yet proven) sharing that a drill proves. The default is the current sharing.
	Sharing fsm.SharingRef
	// Sample is the number of keys that a drill restores and proves. The default is 10.
	Sample int
	// NewDKEK makes a provision load the current DKEK even though some keys are wrapped only under the former
	// DKEK. The device can then create keys, but cannot load those older keys until they have been rewrapped.
	NewDKEK bool
	// IfChanged applies to a change of operators, policy or a key's approval rule. If the requested settings
	// are already in effect, no ceremony is opened and the error is [ErrUnchanged]. Without IfChanged, such a
	// ceremony invalidates open requests like any other change.
	IfChanged bool
	// Stolen allows a change of operators to leave an approval rule with too few approvers, because the key of a
	// removed operator is stolen or lost.
	Stolen bool
	// AcceptOutage allows a provision, or the dealing step of a rekey, to erase the last device that serves a
	// key. Other ceremonies reject it.
	AcceptOutage bool
	// AllowCollection lets the operators who open or approve an escrow download its files over the network.
	// Other ceremonies reject it.
	AllowCollection bool
	// NotLost lists the serial numbers of devices that may receive the DKEK although they are recorded as lost.
	// It requires command version 15.
	NotLost []string
	// Step is the step of an operators' plan for which the ceremony is opened. It requires command version 15.
	Step fsm.StepRef
}

// CeremonyInfo describes a ceremony as this node sees it. The Open field of the embedded [fsm.Ceremony] is the
// ceremony request: the exact bytes that operators sign.
type CeremonyInfo struct {
	fsm.Ceremony
	Terms  *fsm.CeremonyRequest // the parsed form of Open
	Needed int                  // approvals required; 0 for a reshare that another ceremony's approvals cover
	Steps  []CeremonyStep
	// Doing describes this node's current step, and Trouble is the reason why its last attempt failed.
	Doing   string
	Trouble string
	// Successor is the reshare that followed a provision; zero if there is none yet.
	Successor fsm.CeremonyID
	Index     uint64 // the applied index at which this was read
	// Warnings describe the risks of a ceremony that is awaiting approvals. Show them to each approver.
	Warnings []string
}

// CeremonyStep is one task of one node in a ceremony.
type CeremonyStep struct {
	Node dkek.NodeID
	Name string // the node's name
	What string // "deal", "hold", "prove", "import", "rewrap", "check", "write", or for a person "write NAME"
	Done bool
}

// ImportPart specifies a node at which share files (.pbe) of an existing DKEK will be entered, and their number.
type ImportPart struct {
	Node  dkek.NodeID
	Files int // 1 to fsm.MaxShareFiles
}

// toCeremonyInfo converts the results of a ceremony.Manager method to the public type.
func toCeremonyInfo(internal *ceremony.Info, err error) (*CeremonyInfo, error) {
	if internal == nil || err != nil {
		return nil, err
	}
	info := &CeremonyInfo{Ceremony: internal.Ceremony, Terms: internal.Terms, Needed: internal.Needed,
		Doing: internal.Doing, Trouble: internal.Trouble, Successor: internal.Successor, Index: internal.Index,
		Warnings: internal.Warnings}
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

// OpenEscrow opens an escrow, the ceremony in which a threshold of holders deal shares of the DKEK to people.
// Any options.Threshold of those people can then reconstruct the DKEK. That number must be at least 2,
// except in a sole operator's escrow of one person, which requires command version 14, and in an escrow of two
// people under a policy of one approval, which requires version 15.
//
// Each person's Writer is the holder that writes the person's file. If Writer is zero, it defaults to this
// node, or to the first dealer if this node holds no share.
func (n *Node) OpenEscrow(ctx context.Context, people []fsm.EscrowPerson,
	options CeremonyOptions) (*CeremonyInfo, error) {
	if _, err := n.local.Membership(); err != nil {
		return nil, err
	}
	return toCeremonyInfo(n.ceremonies.OpenEscrow(ctx, people, ceremony.Options(options)))
}

// EscrowFile returns the content of a person's file in the open escrow, for the caller to write on this node's
// machine. The file contains each dealer's sub-share, encrypted for the person, so no node can decrypt it. Until
// [Node.EscrowWritten] has recorded a file, each call returns a different file with the same share.
func (n *Node) EscrowFile(ctx context.Context, id fsm.CeremonyID, name string) ([]byte, error) {
	if _, err := n.local.Membership(); err != nil {
		return nil, err
	}
	return n.ceremonies.BuildEscrowFile(ctx, n.local.SelfCaller(), id, name)
}

// EscrowWritten records that a person's file has been written, synced and read back on this node's machine.
// file is the SHA-256 hash of its content. The call is idempotent, even if the first call completed the escrow.
// If a different file is already recorded, the error has the code [fsm.Exists].
func (n *Node) EscrowWritten(ctx context.Context, id fsm.CeremonyID, name string, file dkek.Hash) error {
	if _, err := n.local.Membership(); err != nil {
		return err
	}
	return n.ceremonies.RecordFileWritten(ctx, id, name, file)
}

// OpenExport opens the ceremony that exports the DKEK as t share files (.pbe), where t is the threshold. Each of
// t holders writes its partial to one file at its own node ([Node.ExportShare]), and no node writes more than
// one. The XOR of the partials is the DKEK, so any SmartCard-HSM can import the files as a DKEK of t shares.
//
// options.Holders selects the t holders. The default is the first t whose shares are available.
func (n *Node) OpenExport(ctx context.Context, options CeremonyOptions) (*CeremonyInfo, error) {
	if _, err := n.local.Membership(); err != nil {
		return nil, err
	}
	return toCeremonyInfo(n.ceremonies.OpenDKEKExport(ctx, ceremony.Options(options)))
}

// ExportShare encrypts this node's partial for the open export under key (see keyblob.NewShareKey), and returns
// the ceremony's ID and the share file. It first records the release of the share, unless an earlier call has
// done so. The caller must wipe key, write the file, and then call [Node.ShareWritten].
func (n *Node) ExportShare(ctx context.Context, key *hsm.Secret) (fsm.CeremonyID, []byte, error) {
	if _, err := n.local.Membership(); err != nil {
		return fsm.CeremonyID{}, nil, err
	}
	return n.ceremonies.ExportShare(ctx, n.local.SelfCaller(), key)
}

// ShareWritten records that the file from [Node.ExportShare] has been written, synced and read back on this
// node's machine. file is the SHA-256 hash of its content. The call is idempotent, even if the first call
// completed the export. If a different file is already recorded, the error has the code [fsm.Exists].
func (n *Node) ShareWritten(ctx context.Context, id fsm.CeremonyID, file dkek.Hash) error {
	if _, err := n.local.Membership(); err != nil {
		return err
	}
	const noPerson = "" // unlike an escrow file, an exported file belongs to no named person
	return n.ceremonies.RecordFileWritten(ctx, id, noPerson, file)
}

// OpenImport is like [Node.OpenCreate], but imports an existing DKEK from share files. After the operators have
// approved the ceremony, each node in parts waits for [Node.EnterShares]. It then deals the entered shares: it
// splits them into one sub-share for each holder, and only those sub-shares leave the node.
//
// kcv is the expected key check value of the DKEK. It is required, because only it reveals a missing or wrong part.
func (n *Node) OpenImport(ctx context.Context, parts []ImportPart, kcv dkek.KCV,
	options CeremonyOptions) (*CeremonyInfo, error) {
	if _, err := n.local.Membership(); err != nil {
		return nil, err
	}
	return toCeremonyInfo(n.ceremonies.OpenDKEKImport(ctx, toInternalParts(parts), kcv, ceremony.Options(options)))
}

// OpenReshareFrom opens a reshare from share files, for a cluster that has too few shares left. Instead of the
// holders' current shares, it uses shares that people enter at each node in parts ([Node.EnterShares]).
//
// The entered shares must combine to the current DKEK, which is verified by its check value and by restoring a
// key. Otherwise the ceremony fails and changes nothing. If it succeeds, the DKEK's origin becomes "imported".
func (n *Node) OpenReshareFrom(ctx context.Context, parts []ImportPart,
	options CeremonyOptions) (*CeremonyInfo, error) {
	if _, err := n.local.Membership(); err != nil {
		return nil, err
	}
	return toCeremonyInfo(n.ceremonies.OpenReshareFromFiles(ctx, toInternalParts(parts), ceremony.Options(options)))
}

// EnterShares supplies the shares that this node deals in the open import or reshare from files, and returns
// that ceremony's ID. The number of shares must be the one approved for this node, and each must be [dkek.Size]
// bytes long. A share is the decrypted content of a .pbe file, or any other value whose XOR with the other
// shares is the DKEK.
//
// The caller must wipe the shares. If the process exits before the dealing is recorded, they must be entered
// again.
func (n *Node) EnterShares(ctx context.Context, shares []*dkek.Secret) (fsm.CeremonyID, error) {
	if _, err := n.local.Membership(); err != nil {
		return fsm.CeremonyID{}, err
	}
	return n.ceremonies.EnterShares(ctx, shares)
}

// Ceremony returns a ceremony by its ID, from this node's state.
func (n *Node) Ceremony(ctx context.Context, id fsm.CeremonyID) (*CeremonyInfo, error) {
	if !n.local.IsMember() {
		// A node that belongs to a cluster but is still starting cannot rule out that the ceremony exists.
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

// Deny submits an operator's rejection of a ceremony, which normally closes it. denial is a signature over the
// exact bytes of the ceremony request, in the domain [fsm.DomainDeny]. The reason is not signed. A ceremony that
// removes an operator or an approver may stay open: see [fsm.CeremonyDeny].
func (n *Node) Deny(ctx context.Context, id fsm.CeremonyID, denial fsm.Approval, reason string) error {
	if _, err := n.local.Membership(); err != nil {
		return err
	}
	return n.ceremonies.Deny(ctx, n.local.SelfCaller(), fsm.RequestID{}, id, denial, reason)
}

// OpenCreate opens the ceremony that generates the DKEK, deals its shares and provisions the device of every
// holder. The ceremony runs once the operators have approved it with [Node.Approve].
func (n *Node) OpenCreate(ctx context.Context, options CeremonyOptions) (*CeremonyInfo, error) {
	if _, err := n.local.Membership(); err != nil {
		return nil, err
	}
	return toCeremonyInfo(n.ceremonies.OpenCreate(ctx, ceremony.Options(options)))
}

// OpenReshare opens the ceremony that replaces all shares with new shares of the same DKEK. Use it after adding
// or removing a member, to change the threshold, or if a holder may be compromised.
func (n *Node) OpenReshare(ctx context.Context, options CeremonyOptions) (*CeremonyInfo, error) {
	if _, err := n.local.Membership(); err != nil {
		return nil, err
	}
	return toCeremonyInfo(n.ceremonies.OpenReshare(ctx, ceremony.Options(options)))
}

// OpenProvision opens the ceremony that loads the DKEK into the blank device of one node. It fails if too few
// holders' shares are available.
func (n *Node) OpenProvision(ctx context.Context, options CeremonyOptions) (*CeremonyInfo, error) {
	if _, err := n.local.Membership(); err != nil {
		return nil, err
	}
	return toCeremonyInfo(n.ceremonies.OpenProvision(ctx, ceremony.Options(options)))
}

// OpenDrill opens a drill, the ceremony that tests the shares and a sample of keys by restoring them into a
// scratch device. A drill can also prove a staged sharing.
func (n *Node) OpenDrill(ctx context.Context, options CeremonyOptions) (*CeremonyInfo, error) {
	if _, err := n.local.Membership(); err != nil {
		return nil, err
	}
	return toCeremonyInfo(n.ceremonies.OpenDrill(ctx, ceremony.Options(options)))
}

// OpenGovern opens the ceremony that changes the operators, the number of required approvals, or the policy.
// It must be approved by the operators from before the change.
func (n *Node) OpenGovern(ctx context.Context, proposal fsm.Proposal,
	options CeremonyOptions) (*CeremonyInfo, error) {
	if _, err := n.local.Membership(); err != nil {
		return nil, err
	}
	return toCeremonyInfo(n.ceremonies.OpenOperatorChange(ctx, proposal, ceremony.Options(options)))
}
