package node

import (
	"context"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// CeremonyOptions are the parameters of a ceremony. The zero value suits most clusters. [Node.OpenCreate] reads:
//
//	ID        fsm.CeremonyID // makes the call idempotent; generated if it is zero
//	Purpose   string         // up to 256 bytes, signed by the operators
//	Reason    string         // up to 1024 bytes, signed by the operators
//	Expires   time.Duration  // how long the ceremony may take: one hour by default, and at most 24 hours
//	Holders   []dkek.NodeID  // the nodes that will hold shares; all members by default
//	Threshold int            // how many holders can reconstruct the DKEK; a majority by default
//
// The other fields are for other kinds of ceremony, and must be zero: Node dkek.NodeID, Successor bool,
// Replaces dkek.NodeID, Sharing fsm.SharingRef, Sample int, NewDKEK bool, IfChanged bool, Stolen bool,
// AcceptOutage bool, AllowCollection bool, NotLost []string and Step fsm.StepRef.
type CeremonyOptions = ceremony.Options

// CeremonyInfo describes a ceremony as this node sees it. A ceremony is a sensitive operation, such as moving shares of
// the DKEK, that the nodes perform once it has enough signed approvals. [Node.Client] opens every kind.
//
//	Ceremony  fsm.Ceremony         // embedded; its field Open has the exact bytes that operators sign
//	Terms     *fsm.CeremonyRequest // the parsed form of Open
//	Needed    int                  // approvals required; 0 if another ceremony's approvals cover this one
//	Warnings  []string             // the risks to show to each approver
//	Steps     []Step               // see [CeremonyStep]
//	Doing     string               // this node's current step
//	Trouble   string               // why its last attempt failed
//	Successor fsm.CeremonyID       // the reshare that followed a provision; zero if there is none yet
//	Index     uint64               // the applied index at which this was read
type CeremonyInfo = ceremony.Info

// CeremonyStep is one task of one node in a ceremony.
//
//	Node dkek.NodeID
//	Name string // the node's name
//	What string // "deal", "hold", "prove", "import", "rewrap", "check", "write", or for a person "write NAME"
//	Done bool
type CeremonyStep = ceremony.Step

// Ceremony returns a ceremony by its ID, from this node's state.
func (n *Node) Ceremony(ctx context.Context, id fsm.CeremonyID) (*CeremonyInfo, error) {
	if !n.local.IsMember() {
		// A node that belongs to a cluster but is still starting cannot rule out that the ceremony exists.
		if n.local.StateMayBeIncomplete() {
			return nil, n.local.NotJoinedError()
		}
		return nil, local.CeremonyNotFound(id)
	}
	return n.ceremonies.Get(ctx, id)
}

// Ceremonies returns all ceremonies in the state, the newest first.
func (n *Node) Ceremonies() []*CeremonyInfo {
	if !n.local.IsMember() {
		return nil
	}
	return n.ceremonies.List()
}

// Approve submits an operator's signature over the exact bytes of a ceremony request.
func (n *Node) Approve(ctx context.Context, id fsm.CeremonyID, approval fsm.Approval) error {
	_, err := n.client.CeremonyApprove(ctx, api.CeremonySignRequest{
		ID: id.String(), Operator: approval.Operator.String(), Signature: approval.Signature,
	})
	return err
}

// Deny submits an operator's rejection of a ceremony, which normally closes it. denial is a signature over the
// exact bytes of the ceremony request, in the domain [fsm.DomainDeny]. The reason is not signed. A ceremony that
// removes an operator or an approver may stay open: see [fsm.CeremonyDeny].
func (n *Node) Deny(ctx context.Context, id fsm.CeremonyID, denial fsm.Approval, reason string) error {
	_, err := n.client.CeremonyDeny(ctx, api.CeremonySignRequest{
		ID: id.String(), Operator: denial.Operator.String(), Signature: denial.Signature, Reason: reason,
	})
	return err
}

// OpenCreate opens the ceremony that generates the DKEK, deals its shares and provisions the device of every
// holder. The ceremony runs once the operators have approved it with [Node.Approve].
func (n *Node) OpenCreate(ctx context.Context, options CeremonyOptions) (*CeremonyInfo, error) {
	if _, err := n.local.Membership(); err != nil {
		return nil, err
	}
	return n.ceremonies.OpenCreate(ctx, options)
}

// openKeyUse opens a ceremony that requests approvals for a key operation. It is the node's [keys.CeremonyOpener].
// fillRequest adds the details of the operation to the ceremony request.
func (n *Node) openKeyUse(ctx context.Context, options keys.ApprovalOptions,
	fillRequest func(context.Context, *fsm.View, *fsm.CeremonyRequest) error) error {
	_, err := n.ceremonies.Open(ctx, fsm.CeremonyKeyUse,
		ceremony.Options{Reason: options.Reason, Expires: options.Expires}, fillRequest)
	return err
}

// ScratchLabel is the token label that marks a device as a scratch device, which the node may erase.
// See [Config.OpenScratch].
const ScratchLabel = ceremony.ScratchLabel
