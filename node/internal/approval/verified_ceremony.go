package approval

import (
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// VerifiedCeremony is a ceremony whose approvals this node has checked itself: against
// its own pins, over the exact bytes. Nothing else in the log is believed.
type VerifiedCeremony struct {
	Row           *fsm.Ceremony
	Request       *fsm.CeremonyRequest
	RequestHash   dkek.Hash
	approvalsHash dkek.Hash // digest of the approvals on which it rests
}

// VerifyCurrentApproval checks that the operators approved a ceremony that is under way: in
// this cluster and incarnation, under the operators in force.
func (p *PinnedOperators) VerifyCurrentApproval(view *fsm.View, id fsm.CeremonyID) (*VerifiedCeremony, error) {
	a, err := p.VerifyPastApproval(view, id)
	if err != nil {
		return nil, err
	}
	if err := p.verifyOpener(view, a.Request, a.Row); err != nil {
		return nil, err
	}
	if cites := a.Request.Cites; cites != nil {
		if row, ok := view.Ceremony(cites.Ceremony); !ok || row.Outcome != fsm.OutcomeSuccess {
			return nil, fmt.Errorf("node: ceremony %v: provision %v, which it follows, has not succeeded", id, cites.Ceremony)
		}
	}
	cluster, ok := view.Cluster()
	if pinned := p.Current(); !ok || a.Request.Incarnation != cluster.Incarnation || a.Request.Govern != pinned.Ref() {
		return nil, fmt.Errorf("node: ceremony %v: opened under operator set %d in incarnation %d, and set %d is pinned here",
			id, a.Request.Govern.Number, a.Request.Incarnation, pinned.Number)
	}
	return a, nil
}

// VerifyPastApproval checks that the operators of the time approved a ceremony, which
// may have ended since.
func (p *PinnedOperators) VerifyPastApproval(view *fsm.View, id fsm.CeremonyID) (*VerifiedCeremony, error) {
	row, ok := view.Ceremony(id)
	if !ok {
		return nil, fmt.Errorf("node: ceremony %v is not known here", id)
	}
	open, err := fsm.ParseCeremonyRequest(row.Open)
	if err != nil {
		return nil, err
	}
	if open.Ceremony != id || open.Cluster != p.node.ClusterID() {
		return nil, fmt.Errorf("node: ceremony %v: its Open is of ceremony %v, cluster %v", id, open.Ceremony, open.Cluster)
	}
	a := &VerifiedCeremony{Row: row, Request: open, RequestHash: fsm.HashCeremonyRequest(row.Open)}
	if open.Cites != nil {
		return a, p.verifyParentProvision(view, a)
	}
	set, ok := p.Lookup(open.Govern)
	if !ok {
		return nil, fmt.Errorf("node: ceremony %v: this node does not believe operator set %d that it names", id, open.Govern.Number)
	}
	approvals := row.Approvals
	if open.Export != nil || open.Import != nil { // the approvers of its rule need not be operators: see [PinnedRules.VerifyApproval]
		approvals = slices.DeleteFunc(slices.Clone(approvals), func(a fsm.Approval) bool { _, ok := set.Find(a.Operator); return !ok })
	}
	if len(approvals) > set.Approvals {
		approvals = approvals[:set.Approvals] // so that a later check uses the same ones
	}
	if err := fsm.VerifyApprovals(set, row.Open, approvals); err != nil {
		return nil, err
	}
	a.approvalsHash, err = hashApprovals(a.RequestHash, approvals)
	return a, err
}

// verifyOpener checks the opener's own signature, under the key that the Open
// names.
func (p *PinnedOperators) verifyOpener(view *fsm.View, open *fsm.CeremonyRequest, row *fsm.Ceremony) error {
	member, ok := view.Member(open.Opener.Node)
	if !ok || fsm.FingerprintOf(member.Public) != open.Opener.Fingerprint {
		return fmt.Errorf("node: ceremony %v: its opener %v is not a member with this key", open.Ceremony, open.Opener.Node)
	}
	return fsm.VerifyMessage(member.Public, fsm.DomainOpen, row.Open, row.Signature)
}

// verifyParentProvision checks a reshare that rests on the approvals of the provision that it cites. The
// provision must name exactly this successor. How the provision ended is checked only while
// shares move, and not for approvals of the past.
func (p *PinnedOperators) verifyParentProvision(view *fsm.View, a *VerifiedCeremony) error {
	o := a.Request
	refuse := func(why string) error {
		return fmt.Errorf("node: ceremony %v: not covered by provision %v: %s", o.Ceremony, o.Cites.Ceremony, why)
	}
	if o.Kind != fsm.CeremonyReshare || o.Plan == nil || o.Cites.Ceremony == o.Ceremony {
		return refuse("only a reshare follows a provision")
	}
	if row, ok := view.Ceremony(o.Cites.Ceremony); !ok || row.Kind != fsm.CeremonyProvision {
		return refuse("there is no such provision")
	}
	provision, err := p.VerifyPastApproval(view, o.Cites.Ceremony)
	if err != nil {
		return err
	}
	cited := provision.Request
	switch s := cited.Successor; {
	case cited.Kind != fsm.CeremonyProvision || cited.Cites != nil || provision.RequestHash != o.Cites.Hash:
		return refuse("it is another one")
	case s == nil || !slices.Equal(s.Holders, o.Plan.Holders) || s.Threshold != o.Plan.Threshold || cited.Source != o.Source:
		return refuse("it names another successor, or none")
	case cited.Govern != o.Govern || cited.Incarnation != o.Incarnation:
		return refuse("it was approved by other operators or before a recovery")
	case o.Expires > cited.Expires:
		return refuse("it covers its successor until its own expiry only")
	case p.hooks.CitedByOther(o.Cites.Ceremony, o.Ceremony):
		return refuse("another reshare has already followed it")
	}
	a.approvalsHash = provision.approvalsHash
	return nil
}

// hashApprovals binds approvals, in their order, to what they approve.
func hashApprovals(open dkek.Hash, approvals []fsm.Approval) (dkek.Hash, error) {
	encoded, err := local.WireEncoder.Marshal(struct {
		Open      dkek.Hash      `cbor:"1,keyasint"`
		Approvals []fsm.Approval `cbor:"2,keyasint"`
	}{open, approvals})
	return HashWithDomain("keycustodian v1 approvals", encoded), err
}

// EscrowTranscript returns what a dealer signs together with a person's ciphertext.
func (a *VerifiedCeremony) EscrowTranscript(dealer, writer dkek.NodeID, sharing *dkek.Sharing, person fsm.EscrowPerson) ([]byte, error) {
	hash, holder := sharing.Hash(), person.Who().Holder(a.Request.Ceremony).Node
	return a.ReleaseTranscript(fsm.ReleaseEscrow, dealer, writer, HashWithDomain("keycustodian v1 escrow", append(hash[:], holder[:]...)))
}

// DealingPlan returns the plan by which secrets are dealt: to new holders, or at an escrow to people.
func (a *VerifiedCeremony) DealingPlan() *dkek.Plan { return DealingPlanOf(a.Request) }

// DealingPlanOf returns the plan by which secrets are dealt in the ceremony of an Open, or nil.
func DealingPlanOf(open *fsm.CeremonyRequest) *dkek.Plan {
	if open.Escrow != nil {
		return &open.Escrow.Plan
	}
	return open.Plan
}

// ReleaseTranscript returns the context with which a share is sealed. It has everything that identifies
// this release. Each side builds it from what it has checked itself.
func (a *VerifiedCeremony) ReleaseTranscript(purpose fsm.ReleasePurpose, holder, recipient dkek.NodeID, about dkek.Hash) ([]byte, error) {
	return local.WireEncoder.Marshal(struct {
		Format      string             `cbor:"1,keyasint"`
		Cluster     dkek.ClusterID     `cbor:"2,keyasint"`
		Incarnation uint64             `cbor:"3,keyasint"`
		Ceremony    fsm.CeremonyID     `cbor:"4,keyasint"`
		Open        dkek.Hash          `cbor:"5,keyasint"`
		Approvals   dkek.Hash          `cbor:"6,keyasint"`
		Purpose     fsm.ReleasePurpose `cbor:"7,keyasint"`
		Holder      dkek.NodeID        `cbor:"8,keyasint"`
		Recipient   dkek.NodeID        `cbor:"9,keyasint"`
		Sharing     dkek.Hash          `cbor:"10,keyasint"` // the plan's, for a sub-share
	}{"keycustodian v1 release", a.Request.Cluster, a.Request.Incarnation, a.Request.Ceremony, a.RequestHash, a.approvalsHash, purpose, holder, recipient, about})
}
