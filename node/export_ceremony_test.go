package node

import (
	"context"
	"crypto"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/orders"
	"github.com/keycustodian/keycustodian/node/internal/share"
)

// Reached sets the function that is called at each point of the crash table.
func (n *Node) Reached(f func(ctx context.Context, point string) error) {
	n.local.OnReach(f)
}

// Ask requests a share of a ceremony from another node.
func (n *Node) Ask(ctx context.Context, holder dkek.NodeID, method string, id fsm.CeremonyID) (sealed []byte, err error) {
	var answer ceremony.ShareAnswer
	err = n.local.Call(ctx, holder, method, ceremony.ShareRequest{Ceremony: id}, &answer)
	return answer.Sealed, err
}

// PassOn sends an operator's order about a device to the node of that device.
func (n *Node) PassOn(ctx context.Context, to dkek.NodeID, statement []byte, by fsm.Approval) error {
	return n.local.Call(ctx, to, orders.Method, orders.Request{Statement: statement, By: by}, &struct{}{})
}

// Pinned returns the operator set that the node trusts.
func (n *Node) Pinned() fsm.OperatorSet { return n.pins.Set() }

// Propose commits a change of the node itself.
func (n *Node) Propose(ctx context.Context, body fsm.Body) error {
	_, err := n.local.Do(ctx, body)
	return err
}

// Files returns the names of the files in memory that begin with a prefix.
func (m *Memory) Files(prefix string) []string {
	return m.files.Names(prefix)
}

// Content returns the content of a file, or nil if there is none.
func (m *Memory) Content(name string) []byte {
	content, _ := m.files.Read(name)
	return content
}

// SetContent replaces a file.
func (m *Memory) SetContent(name string, content []byte) { m.files.Write(name, content) }

// Remove deletes a file.
func (m *Memory) Remove(name string) { m.files.Remove(name) }

// ShareFile returns the name of a share's file.
func ShareFile(epoch, attempt uint64) string {
	return share.Name{Epoch: epoch, Attempt: attempt}.File()
}

// DealWrongly replaces what this node deals in a ceremony: it deals a random secret
// instead of its share.
func (n *Node) DealWrongly() error {
	for row := range n.local.View().Ceremonies() {
		open, err := fsm.ParseOpen(row.Open)
		if err != nil || row.Outcome != fsm.OutcomeOpen || open.Plan == nil && open.Escrow == nil {
			continue
		}
		wrong, err := dkek.Deal(approval.PlanOf(open), n.local.ID(), secret.Random(dkek.Size))
		if err != nil {
			return err
		}
		ceremony.DealForTest(n.ceremonies, row.ID, wrong)
	}
	return nil
}

// Lie makes the node answer requests for its share with something else: its honest
// answer, changed and signed again.
func (n *Node) Lie(change func(sealed []byte) []byte) {
	local.Handle(n.local, ceremony.MethodRelease, func(ctx context.Context, from *fsm.Member, q ceremony.ShareRequest) (ceremony.ShareAnswer, error) {
		answer, err := n.ceremonies.AnswerRelease(ctx, from, q)
		if err != nil {
			return answer, err
		}
		a, err := n.pins.Approved(n.local.View(), q.Ceremony)
		if err != nil {
			return answer, err
		}
		about, err := n.ceremonies.About(n.local.View(), a, fsm.ReleaseGather)
		if err != nil {
			return answer, err
		}
		info, err := a.Transcript(fsm.ReleaseGather, n.local.ID(), from.ID, about)
		if err != nil {
			return answer, err
		}
		answer.Sealed = change(answer.Sealed)
		answer.Signature, err = fsm.SignMessage(n.local.OwnKey().Signer, fsm.DomainRelease, ceremony.SignedRelease(info, answer.Sealed))
		return answer, err
	})
}

// LieToPeople makes the node encrypt something else to people than it dealt: its honest
// answer, changed and signed again.
func (n *Node) LieToPeople(change func(q fsm.EscrowPerson, ciphertext []byte) []byte) {
	local.Handle(n.local, ceremony.MethodEscrow, func(ctx context.Context, from *fsm.Member, q ceremony.EscrowRequest) (ceremony.ShareAnswer, error) {
		answer, err := n.ceremonies.AnswerEscrow(ctx, from, q)
		if err != nil {
			return answer, err
		}
		a, sharing, person, err := n.ceremonies.MayWrite(n.local.View(), from.ID, q.Ceremony, q.Person)
		if err != nil {
			return answer, err
		}
		transcript, err := a.EscrowTranscript(n.local.ID(), from.ID, sharing, person)
		if err != nil {
			return answer, err
		}
		answer.Sealed = change(person, answer.Sealed)
		answer.Signature, err = fsm.SignMessage(n.local.OwnKey().Signer, fsm.DomainRelease, ceremony.SignedRelease(transcript, answer.Sealed))
		return answer, err
	})
}

// AskFor requests from a dealer what it encrypts to a person.
func (n *Node) AskFor(ctx context.Context, dealer dkek.NodeID, id fsm.CeremonyID, person string) (ciphertext []byte, err error) {
	var answer ceremony.ShareAnswer
	err = n.local.Call(ctx, dealer, ceremony.MethodEscrow, ceremony.EscrowRequest{Ceremony: id, Person: person}, &answer)
	return answer.Sealed, err
}

// SignWrongly makes the node answer with its share and an invalid signature.
func (n *Node) SignWrongly() {
	local.Handle(n.local, ceremony.MethodRelease, func(ctx context.Context, from *fsm.Member, q ceremony.ShareRequest) (ceremony.ShareAnswer, error) {
		answer, err := n.ceremonies.AnswerRelease(ctx, from, q)
		if err == nil {
			answer.Signature[0] ^= 1
		}
		return answer, err
	})
}

// RecipientEntry returns an entry for an Open with a new key, signed by this node.
func (n *Node) RecipientEntry(o *fsm.Open) (fsm.Signed, error) {
	key, err := dkek.NewRecipientKey(dkek.Hybrid())
	if err != nil {
		return fsm.Signed{}, err
	}
	return fsm.SignStatement(n.local.OwnKey().Signer, fsm.DomainRecipient, &fsm.RecipientStatement{
		Cluster: o.Cluster, Incarnation: o.Incarnation, Ceremony: o.Ceremony, Epoch: o.Source.Epoch, Attempt: o.Source.Attempt,
		Node: n.local.OwnKey().Holder(n.local.ID()), Public: n.local.OwnKey().SPKI, DeviceKind: "soft", DeviceSerial: "forged", Key: key.Public(),
	})
}

// Dealers returns the nodes that would deal in a reshare if all holders could be reached.
func (n *Node) Dealers() ([]dkek.Holder, error) {
	return ceremony.DealersForTest(n.local.View())
}

// Signer returns the node's own key.
func (n *Node) Signer() crypto.Signer { return n.local.OwnKey().Signer }

// LookAtShares makes the node check its shares soon.
func (n *Node) LookAtShares() { n.shares.Look() }

// SharesLookedAt makes the node check its shares, and waits until it has done so.
func (n *Node) SharesLookedAt() bool {
	n.shares.Clear(n.local.Context(), n.local.View())
	return true
}

// Scratch wraps the next scratch device of this node.
func (n *Node) Scratch(wrap func(hsm.Device) hsm.Device) {
	make := n.scratch.Make
	n.scratch.Make = func() hsm.Device { return wrap(make()) }
}

// OpenCited opens the successor that a provision names. A member may do that at any time.
func (n *Node) OpenCited(ctx context.Context, id fsm.CeremonyID) (*CeremonyInfo, error) {
	row, _ := n.local.View().Ceremony(id)
	open, err := fsm.ParseOpen(row.Open)
	if err != nil {
		return nil, err
	}
	options := ceremony.Options{Threshold: open.Successor.Threshold}
	for _, h := range open.Successor.Holders {
		options.Holders = append(options.Holders, h.Node)
	}
	return publicInfo(n.ceremonies.OpenSuccessor(ctx, options, &fsm.Cite{Ceremony: id, Hash: row.Hash}))
}

// FromMemory puts the DKEK together from what this node has in its memory about a
// ceremony, as an attacker on the host could. ErrLost means that it has nothing.
func (n *Node) FromMemory(id fsm.CeremonyID) (dkek.KCV, error) {
	return ceremony.FromMemoryForTest(n.ceremonies, id)
}
