package approval

import (
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A VerifiedCeremony is a ceremony whose approvals this node has verified itself, against its pinned
// operators and over the exact bytes that they signed. A malicious Raft leader could mark any ceremony
// as approved in the replicated state, so that mark alone must not cause a share to move.
type VerifiedCeremony struct {
	Row         *fsm.Ceremony        // the ceremony in the replicated state; its outcome and progress are unverified
	Request     *fsm.CeremonyRequest // parsed from Row.Open, the signed encoding of the request
	RequestHash dkek.Hash            // the hash of those bytes

	// approvalsHash identifies the approvals that were verified, and goes into each
	// [VerifiedCeremony.ReleaseTranscript]. If the ceremony inherits the approvals of a parent ceremony
	// (see [PinnedOperators.verifyParentProvision]), it is the parent's value.
	approvalsHash dkek.Hash
}

// VerifyCurrentApproval verifies that a ceremony is authorised now. In addition to the checks of
// [PinnedOperators.VerifyPastApproval], it requires that:
//
//   - the member that opened the ceremony has signed the request,
//   - the parent ceremony, if the request inherits the approvals of one, has succeeded, and
//   - the request belongs to the current incarnation and to the newest pinned operator set.
//
// It does not check whether the ceremony is still open or has expired.
func (p *PinnedOperators) VerifyCurrentApproval(view *fsm.View, id fsm.CeremonyID) (*VerifiedCeremony, error) {
	verified, err := p.VerifyPastApproval(view, id)
	if err != nil {
		return nil, err
	}
	if err := p.verifyOpener(view, verified.Request, verified.Row); err != nil {
		return nil, err
	}
	// Cites, if not nil, identifies the parent ceremony.
	if parent := verified.Request.Cites; parent != nil {
		if row, ok := view.Ceremony(parent.Ceremony); !ok || row.Outcome != fsm.OutcomeSuccess {
			return nil, fmt.Errorf("node: ceremony %v depends on provisioning ceremony %v, which has not succeeded",
				id, parent.Ceremony)
		}
	}

	cluster, ok := view.Cluster()
	pinned := p.Current()
	isCurrentIncarnation := ok && verified.Request.Incarnation == cluster.Incarnation
	isCurrentOperatorSet := verified.Request.Govern == pinned.Ref() // Govern identifies the operator set
	if !isCurrentIncarnation || !isCurrentOperatorSet {
		return nil, fmt.Errorf(
			"node: ceremony %v is no longer valid after a change of operators, recovery or restore "+
				"(opened under operator set %d in incarnation %d; this node trusts set %d)",
			id, verified.Request.Govern.Number, verified.Request.Incarnation, pinned.Number)
	}
	return verified, nil
}

// VerifyPastApproval verifies that a ceremony of this cluster was approved by the operator set that its
// request names. This node must have pinned that set, but the set may have been replaced since, and the
// ceremony may have ended.
//
// A reshare can inherit the approvals of a parent ceremony instead of having its own. See
// [PinnedOperators.verifyParentProvision].
func (p *PinnedOperators) VerifyPastApproval(view *fsm.View, id fsm.CeremonyID) (*VerifiedCeremony, error) {
	row, ok := view.Ceremony(id)
	if !ok {
		return nil, fmt.Errorf("node: ceremony %v was not found on this node", id)
	}
	request, err := fsm.ParseCeremonyRequest(row.Open)
	if err != nil {
		return nil, err
	}
	if request.Ceremony != id || request.Cluster != p.node.ClusterID() {
		return nil, fmt.Errorf("node: invalid ceremony %v: its request belongs to ceremony %v of cluster %v",
			id, request.Ceremony, request.Cluster)
	}

	verified := &VerifiedCeremony{Row: row, Request: request, RequestHash: fsm.HashCeremonyRequest(row.Open)}
	if request.Cites != nil { // the request has a parent ceremony
		err := p.verifyParentProvision(view, verified)
		return verified, err
	}

	operators, ok := p.Lookup(request.Govern) // Govern identifies the operator set
	if !ok {
		return nil, fmt.Errorf("node: cannot verify ceremony %v: this node does not trust operator set %d",
			id, request.Govern.Number)
	}
	if request.Escrow != nil { // the state machine checks this too, but a malicious leader can forge its state
		if err := request.Escrow.CheckOperators(operators); err != nil {
			return nil, err
		}
	}
	approvals := row.Approvals
	if request.Export != nil || request.Import != nil {
		// The export or import of a key may also be signed by approvers of the key's rule who are not
		// operators. Ignore them here. [PinnedRules.VerifyApproval] checks the rule.
		approvals = slices.DeleteFunc(slices.Clone(approvals), func(approval fsm.Approval) bool {
			_, isOperator := operators.Find(approval.Operator)
			return !isOperator
		})
	}
	// The holder and the recipient of a share must compute the same approvalsHash, even if one of them has
	// seen more approvals arrive. So use only the first ones, as many as are required.
	if len(approvals) > operators.Approvals {
		approvals = approvals[:operators.Approvals]
	}
	if err := fsm.VerifyApprovals(operators, row.Open, approvals); err != nil {
		return nil, err
	}
	verified.approvalsHash, err = hashApprovals(verified.RequestHash, approvals)
	return verified, err
}

// verifyOpener verifies the signature of the member that opened a ceremony. That member must still have
// the node key that request names.
func (p *PinnedOperators) verifyOpener(view *fsm.View, request *fsm.CeremonyRequest, row *fsm.Ceremony) error {
	member, ok := view.Member(request.Opener.Node)
	if !ok || fsm.FingerprintOf(member.Public) != request.Opener.Fingerprint {
		return fmt.Errorf("node: ceremony %v was opened by node %v, which is not a member or has a different node key",
			request.Ceremony, request.Opener.Node)
	}
	return fsm.VerifyMessage(member.Public, fsm.DomainOpen, row.Open, row.Signature)
}

// verifyParentProvision verifies a ceremony that inherits the approvals of its parent, and sets
// child.approvalsHash.
//
// A provision's request can announce a successor: a reshare that follows, typically to make the
// provisioned node a holder. By approving the provision (the parent), the operators also approve that
// reshare (the child). They never sign the child's own request, so it must match the announcement.
//
// Whether the provision succeeded matters only while shares are moving, and is checked by
// [PinnedOperators.VerifyCurrentApproval].
func (p *PinnedOperators) verifyParentProvision(view *fsm.View, child *VerifiedCeremony) error {
	reshare := child.Request
	refuse := func(reason string) error {
		return fmt.Errorf("node: ceremony %v cannot reuse the approvals of provisioning ceremony %v: %s",
			reshare.Ceremony, reshare.Cites.Ceremony, reason)
	}
	if reshare.Kind != fsm.CeremonyReshare || reshare.Plan == nil || reshare.Cites.Ceremony == reshare.Ceremony {
		return refuse("only a reshare can reuse them")
	}
	row, ok := view.Ceremony(reshare.Cites.Ceremony)
	if !ok || row.Kind != fsm.CeremonyProvision {
		return refuse("there is no such provisioning ceremony")
	}
	// VerifyPastApproval calls this function for any request that has a parent. A forged state could make
	// two requests name each other as parents, and the recursion would never end. So first check that the
	// parent has no parent itself. Check its kind again too, since row.Kind is not signed.
	provision, err := fsm.ParseCeremonyRequest(row.Open)
	if err != nil {
		return err
	}
	if provision.Kind != fsm.CeremonyProvision || provision.Cites != nil {
		return refuse("the stored request is not a valid provisioning request")
	}
	parent, err := p.VerifyPastApproval(view, reshare.Cites.Ceremony)
	if err != nil {
		return err
	}

	switch {
	case parent.RequestHash != reshare.Cites.Hash:
		return refuse("the hash of the provisioning request does not match")
	case !announcesReshare(provision, reshare):
		return refuse("the approvals do not cover this reshare")
	case provision.Govern != reshare.Govern || provision.Incarnation != reshare.Incarnation:
		return refuse("the approvals are from other operators or from before a recovery")
	case reshare.Expires > provision.Expires:
		return refuse("the reshare must not expire later than the provisioning ceremony")
	case p.hooks.CitedByOther(reshare.Cites.Ceremony, reshare.Ceremony):
		return refuse("another reshare has already used them")
	}
	child.approvalsHash = parent.approvalsHash
	return nil
}

// announcesReshare reports whether provision announces a successor with the same source sharing, holders
// and threshold as reshare.
func announcesReshare(provision, reshare *fsm.CeremonyRequest) bool {
	successor := provision.Successor
	if successor == nil || provision.Source != reshare.Source {
		return false
	}
	return slices.Equal(successor.Holders, reshare.Plan.Holders) && successor.Threshold == reshare.Plan.Threshold
}

// hashApprovals returns a hash that covers a ceremony request and its approvals, in the given order.
func hashApprovals(requestHash dkek.Hash, approvals []fsm.Approval) (dkek.Hash, error) {
	encoded, err := local.WireEncoder.Marshal(struct {
		Open      dkek.Hash      `cbor:"1,keyasint"`
		Approvals []fsm.Approval `cbor:"2,keyasint"`
	}{requestHash, approvals})
	return HashWithDomain("keycustodian v1 approvals", encoded), err
}

// EscrowTranscript is like [VerifiedCeremony.ReleaseTranscript], but for an escrow, in which the DKEK is
// dealt to people instead of nodes. dealer signs the transcript together with the sub-share that it has
// encrypted to person. writer is the node that collects the sub-shares into the person's file.
func (c *VerifiedCeremony) EscrowTranscript(
	dealer, writer dkek.NodeID, sharing *dkek.Sharing, person fsm.EscrowPerson,
) ([]byte, error) {
	sharingHash := sharing.Hash()
	personID := person.Who().Holder(c.Request.Ceremony).Node // stands for the person in the dealing plan
	subjectHash := HashWithDomain("keycustodian v1 escrow", append(sharingHash[:], personID[:]...))
	return c.ReleaseTranscript(fsm.ReleaseEscrow, dealer, writer, subjectHash)
}

// DealingPlan returns [DealingPlanOf] the ceremony's request.
func (c *VerifiedCeremony) DealingPlan() *dkek.Plan { return DealingPlanOf(c.Request) }

// DealingPlanOf returns the plan by which a ceremony deals shares: to people in an escrow, and otherwise
// to the new holders. It returns nil if the ceremony deals none.
func DealingPlanOf(request *fsm.CeremonyRequest) *dkek.Plan {
	if request.Escrow != nil {
		return &request.Escrow.Plan
	}
	return request.Plan
}

// ReleaseTranscript returns the transcript of one release of a share from holder to recipient: bytes that
// identify that release and no other. The transcript is not transmitted. Each side builds it from what it
// has verified itself.
//
// The holder's signature on its response covers the transcript, so the response is useless for any other
// release. Except in an escrow, the encryption of the share is bound to the transcript too.
//
// subjectHash is the hash of the sharing that the share belongs to. For a sub-share that a dealer sends to
// a new holder, it is the hash of the dealing plan. For an escrow, see [VerifiedCeremony.EscrowTranscript].
func (c *VerifiedCeremony) ReleaseTranscript(
	purpose fsm.ReleasePurpose, holder, recipient dkek.NodeID, subjectHash dkek.Hash,
) ([]byte, error) {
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
		Sharing     dkek.Hash          `cbor:"10,keyasint"`
	}{
		Format:      "keycustodian v1 release",
		Cluster:     c.Request.Cluster,
		Incarnation: c.Request.Incarnation,
		Ceremony:    c.Request.Ceremony,
		Open:        c.RequestHash,
		Approvals:   c.approvalsHash,
		Purpose:     purpose,
		Holder:      holder,
		Recipient:   recipient,
		Sharing:     subjectHash,
	})
}
