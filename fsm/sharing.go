package fsm

import (
	"bytes"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// A sharing is one division of the DKEK into shares. The replicated state holds only its public
// description and tracks its progress:
//
//  1. Opening a ceremony that creates the DKEK (a "create") or reshares it adds a [SharingRow].
//  2. Each dealer splits a secret into one sub-share for each holder, and publishes its dealing (the
//     commitments to those sub-shares) with a [DealingRecord].
//  3. Each holder builds its share from the sub-shares, stores it, and confirms this with a
//     [ShareAck]. When all holders have done so, the sharing is staged.
//  4. Nodes load shares into devices and report the result with [DeviceProof]. Once the reports
//     prove the sharing, the ceremony can be closed as a success, and the sharing becomes current.
//     If the ceremony leaves the sharing staged, a later drill can complete this step.
//  5. After a later sharing has replaced it, each holder erases its share and confirms this with
//     [OldShareErased]. After a rekey, this waits until the former DKEK is retired.

// A SharingStatus is a stage in the life of a sharing.
type SharingStatus string

const (
	SharingDealing    SharingStatus = "dealing"    // dealings or acknowledgements are missing
	SharingStaged     SharingStatus = "staged"     // every holder has its share, but it is not current yet
	SharingProven     SharingStatus = "proven"     // the current sharing
	SharingSuperseded SharingStatus = "superseded" // replaced by a later sharing
	SharingFormer     SharingStatus = "former"     // the last sharing of a replaced DKEK that is not yet retired
	SharingDropped    SharingStatus = "dropped"    // abandoned before it became current
)

// A SharingRow holds the public description and the progress of one sharing. Its key in a [Change]
// is the epoch followed by the attempt, each as 8 big-endian bytes.
//
// If a restore reinstates a sharing that the backup does not contain, its row has no ceremony, no
// signed statements and no acknowledgements.
type SharingRow struct {
	Plan     dkek.Plan     `cbor:"1,keyasint"`
	Ceremony CeremonyID    `cbor:"2,keyasint"` // the ceremony that deals the sharing
	Status   SharingStatus `cbor:"3,keyasint"`

	// Dealings holds the dealings recorded so far, in the order of Plan.Dealers.
	Dealings []dkek.Dealing `cbor:"4,keyasint,omitempty"`
	// Signed holds the signed [DealingStatement] for each element of Dealings.
	Signed []Signed `cbor:"5,keyasint,omitempty"`

	// Hash is the [dkek.Sharing.Hash]. It is zero until all dealings are recorded.
	Hash dkek.Hash `cbor:"6,keyasint"`
	// KCV is the check value of the DKEK. It is copied from Plan when all dealings are recorded. The
	// plan for a newly generated DKEK has none. KCV is then set by the first report, or by a restore.
	KCV dkek.KCV `cbor:"7,keyasint"`

	// Acks holds the holders' signed [AckStatement]s.
	Acks []Signed `cbor:"8,keyasint,omitempty"`
	// Reports holds the signed [ReportStatement]s that were recorded while the sharing was staged.
	Reports []Signed `cbor:"9,keyasint,omitempty"`
	// Acked lists the holders that have acknowledged their shares.
	Acked []dkek.NodeID `cbor:"10,keyasint,omitempty"`
	// Erased lists the holders that have erased their shares.
	Erased []dkek.NodeID `cbor:"11,keyasint,omitempty"`

	// Proven is the log index at which the sharing became current, or 0 if it never has.
	Proven uint64 `cbor:"12,keyasint,omitempty"`
}

func (*SharingRow) table() Table         { return TableSharings }
func (s *SharingRow) primaryKey() string { return sharingKey(s.Plan.Epoch, s.Plan.Attempt) }

func sharingKey(epoch, attempt uint64) string {
	return uint64Key(epoch) + uint64Key(attempt)
}

// Sharing returns the dealing plan and the dealings, which are complete if s.Dealt() is true.
func (s *SharingRow) Sharing() dkek.Sharing {
	return dkek.Sharing{Plan: s.Plan, Dealings: s.Dealings}
}

// Ref returns a reference to the sharing.
func (s *SharingRow) Ref() SharingRef {
	return SharingRef{Epoch: s.Plan.Epoch, Attempt: s.Plan.Attempt, Hash: s.Hash, KCV: s.KCV}
}

// Dealt reports whether all dealings have been recorded.
func (s *SharingRow) Dealt() bool { return s.Hash != dkek.Hash{} }

func (s *SharingRow) hasHolder(id dkek.NodeID) bool { return s.Plan.HolderIndex(id) >= 0 }

// sharingDealtBy returns the sharing that c deals. It returns an error if c is neither a create nor
// a reshare, or if the sharing is so old that its row has been evicted.
func (t *txn) sharingDealtBy(c *Ceremony) (*SharingRow, *Error) {
	req, err := parseCeremonyRequest(c.Open)
	if err != nil {
		return nil, err
	}
	if req.Plan == nil {
		return nil, refuse(WrongState,
			"malformed request: a ceremony of kind %s does not distribute new DKEK shares to nodes", c.Kind)
	}
	sharing, ok := t.Sharing(req.Plan.Epoch, req.Plan.Attempt)
	if !ok {
		return nil, refuse(NotFound, "the cluster no longer has a record of DKEK share set %d.%d",
			req.Plan.Epoch, req.Plan.Attempt)
	}
	return sharing, nil
}

// DealingRecord is the command that records one dealer's dealing in a create, a reshare or an escrow.
// An escrow deals shares to people instead of nodes. A dealer may repeat its statement, but not change it.
type DealingRecord struct {
	Signed Signed `cbor:"1,keyasint"` // a [DealingStatement], signed under [DomainDealing]
}

// A DealingStatement is a dealer's statement of its dealing.
type DealingStatement struct {
	Cluster  dkek.ClusterID `cbor:"1,keyasint"`
	Ceremony CeremonyID     `cbor:"2,keyasint"`
	PlanHash dkek.Hash      `cbor:"3,keyasint"` // see [dkek.Plan.Hash]
	Dealing  dkek.Dealing   `cbor:"4,keyasint"`
}

// Kind returns [KindDealingRecord].
func (*DealingRecord) Kind() Kind { return KindDealingRecord }

func (cmd *DealingRecord) apply(t *txn) (Value, *Error) {
	var stmt DealingStatement
	if err := cmd.Signed.decodeUnverified(&stmt); err != nil {
		return Value{}, err
	}
	// An escrow has no SharingRow. Its dealings are stored in the row of the ceremony.
	if c, ok := t.Ceremony(stmt.Ceremony); ok && c.Kind == CeremonyEscrow {
		return Value{}, t.recordEscrowDealing(cmd.Signed, &stmt)
	}

	c, sharing, err := t.verifySharingStatement(
		cmd.Signed, DomainDealing, stmt.Cluster, stmt.Ceremony, stmt.Dealing.Dealer)
	if err != nil {
		return Value{}, err
	}
	if stmt.PlanHash != sharing.Plan.Hash() {
		return Value{}, refuse(Conflict,
			"malformed request: the node's contribution to the new DKEK shares does not match this ceremony's plan")
	}
	if err := stmt.Dealing.Validate(&sharing.Plan); err != nil {
		return Value{}, refuse(BadRequest, "%v", err)
	}

	// Dealings arrive in any order, but are stored in the order of the plan's dealers.
	dealerIndex := sharing.Plan.DealerIndex(stmt.Dealing.Dealer)
	pos, found := slices.BinarySearchFunc(sharing.Dealings, dealerIndex, func(d dkek.Dealing, target int) int {
		return sharing.Plan.DealerIndex(d.Dealer) - target
	})
	if found {
		if bytes.Equal(sharing.Signed[pos].Statement, cmd.Signed.Statement) {
			return Value{}, nil
		}
		return Value{}, refuse(Conflict, "node %v has already made a different contribution to the new DKEK shares",
			stmt.Dealing.Dealer)
	}

	updated := *sharing
	updated.Dealings = slices.Insert(slices.Clone(sharing.Dealings), pos, stmt.Dealing)
	updated.Signed = slices.Insert(slices.Clone(sharing.Signed), pos, cmd.Signed)
	if len(updated.Dealings) == len(updated.Plan.Dealers) {
		complete := updated.Sharing()
		if err := complete.Validate(); err != nil {
			return Value{}, refuse(BadRequest, "%v", err)
		}
		updated.Hash, updated.KCV = complete.Hash(), updated.Plan.KCV
	}
	t.putRow(&updated)
	t.auditCeremony("dealing", c, stmt.Dealing.Dealer.String(), newAttrs("dealer", t.formatNode(stmt.Dealing.Dealer)))
	return Value{}, nil
}

// verifySharingStatement checks that a statement was signed by a member and refers to an open,
// approved and unexpired ceremony of this cluster. It returns that ceremony and the sharing that it
// deals. The three IDs are those that the statement contains. Any member may propose the command on
// the signer's behalf.
func (t *txn) verifySharingStatement(
	signed Signed, domain Domain, clusterID dkek.ClusterID, ceremonyID CeremonyID, signerID dkek.NodeID,
) (*Ceremony, *SharingRow, *Error) {
	c, err := t.requireLiveCeremony(ceremonyID)
	if err != nil {
		return nil, nil, err
	}
	if clusterID != t.cluster().ID {
		return nil, nil, refuse(Conflict,
			"malformed request: the statement about the DKEK shares was signed for another cluster")
	}
	signer, err := t.lookupMember(signerID)
	if err != nil {
		return nil, nil, err
	}
	if err := verifyMessage(signer.Public, domain, signed.Statement, signed.Signature); err != nil {
		return nil, nil, err
	}
	sharing, err := t.sharingDealtBy(c)
	return c, sharing, err
}

// ShareAck is the command that records that a holder has stored its share durably and has read it
// back. The last holder's acknowledgement makes the sharing staged.
type ShareAck struct {
	Signed Signed `cbor:"1,keyasint"` // an [AckStatement], signed under [DomainAck]
}

// An AckStatement is a holder's statement that it has stored its share of a sharing.
type AckStatement struct {
	Cluster     dkek.ClusterID `cbor:"1,keyasint"`
	Ceremony    CeremonyID     `cbor:"2,keyasint"`
	SharingHash dkek.Hash      `cbor:"3,keyasint"`
	Holder      dkek.NodeID    `cbor:"4,keyasint"`
}

// Kind returns [KindShareAck].
func (*ShareAck) Kind() Kind { return KindShareAck }

func (cmd *ShareAck) apply(t *txn) (Value, *Error) {
	var stmt AckStatement
	if err := cmd.Signed.decodeUnverified(&stmt); err != nil {
		return Value{}, err
	}
	c, sharing, err := t.verifySharingStatement(cmd.Signed, DomainAck, stmt.Cluster, stmt.Ceremony, stmt.Holder)
	if err != nil {
		return Value{}, err
	}
	if !sharing.Dealt() || stmt.SharingHash != sharing.Hash {
		return Value{}, refuse(Conflict,
			"malformed request: the acknowledged share is not from the set that ceremony %v distributed",
			c.ID)
	}
	if !sharing.hasHolder(stmt.Holder) {
		return Value{}, refuse(NotAllowed,
			"malformed request: node %v is not a holder of the new DKEK shares", stmt.Holder)
	}
	if slices.Contains(sharing.Acked, stmt.Holder) {
		return Value{}, nil
	}

	updated := *sharing
	updated.Acks = append(slices.Clone(sharing.Acks), cmd.Signed)
	updated.Acked = append(slices.Clone(sharing.Acked), stmt.Holder)
	if len(updated.Acked) == len(updated.Plan.Holders) {
		updated.Status = SharingStaged
	}
	t.putRow(&updated)
	t.auditCeremony("share acknowledge", c, stmt.Holder.String(), newAttrs("holder", t.formatNode(stmt.Holder)))
	return Value{}, nil
}

// OldShareErased is the command with which a holder records that it has erased its share of a
// superseded or dropped sharing. The holder must propose the command itself.
type OldShareErased struct {
	Node    dkek.NodeID `cbor:"1,keyasint"`
	Epoch   uint64      `cbor:"2,keyasint"`
	Attempt uint64      `cbor:"3,keyasint"`
}

// Kind returns [KindOldShareErased].
func (*OldShareErased) Kind() Kind { return KindOldShareErased }

func (cmd *OldShareErased) apply(t *txn) (Value, *Error) {
	if err := t.requireNode(cmd.Node); err != nil {
		return Value{}, err
	}
	sharing, ok := t.Sharing(cmd.Epoch, cmd.Attempt)
	if !ok || !sharing.hasHolder(cmd.Node) {
		return Value{}, refuse(NotFound, "this node has no share in DKEK share set %d.%d", cmd.Epoch, cmd.Attempt)
	}
	if sharing.Status != SharingSuperseded && sharing.Status != SharingDropped {
		return Value{}, refuse(WrongState, "DKEK share set %d.%d is %s: its shares must not be erased",
			cmd.Epoch, cmd.Attempt, sharing.Status)
	}
	if slices.Contains(sharing.Erased, cmd.Node) {
		return Value{}, nil
	}

	updated := *sharing
	updated.Erased = append(slices.Clone(sharing.Erased), cmd.Node)
	t.putRow(&updated)
	t.audit("share erase", cmd.Node.String(), "",
		newAttrs("holder", t.formatNode(cmd.Node)).with("epoch", formatInt(cmd.Epoch)))
	return Value{}, nil
}

// activateSharing makes s the current sharing. It demotes the other sharings, and closes the
// ceremonies that still need their shares. It does not check that s is proven.
func (t *txn) activateSharing(s *SharingRow) {
	previous, _ := t.ProvenSharing() // the current sharing so far; nil if s is the first
	t.demoteOtherSharings(s)

	current := *s
	current.Status, current.Proven = SharingProven, t.logIndex
	t.putRow(&current)
	t.closeSupersededCeremonies(&current)

	// Cluster.ReshareDue is a warning that the shares should be replaced, because a failed ceremony left
	// some of them unaccounted for. A warning about older shares is now obsolete, since they cannot be
	// combined with those of s. The new reason is empty unless such a ceremony released shares of s
	// while s was staged.
	reason := t.findReshareDueReason(&current)
	t.updateCluster(func(c *Cluster) { c.Proven, c.ReshareDue = current.Ref(), reason })

	t.audit("sharing proven", current.Hash.String(), current.KCV.String(),
		newAttrs("epoch", formatInt(current.Plan.Epoch)).
			with("threshold", formatInt(current.Plan.Threshold)).
			with("holder", t.formatHolders(current.Plan.Holders)...))
	t.recordDKEKChange(previous, &current) // does nothing unless s replaces or retires a DKEK

	if t.clusterVersion() >= evictOnActivationSince {
		t.evictOldSharings()
	}
}

// demoteOtherSharings updates the status of the other sharings when s is about to become current.
//
// After a rekey, s.Plan.Former identifies the last sharing of the former DKEK. That sharing has the
// status SharingFormer, which protects its shares from erasure, until a plan marks the DKEK as retired.
func (t *txn) demoteOtherSharings(s *SharingRow) {
	for _, other := range slices.Collect(t.Sharings()) {
		demoted := *other
		switch {
		case other.Plan.Epoch == s.Plan.Epoch && other.Plan.Attempt == s.Plan.Attempt:
			continue
		case s.Plan.Former.RetainsShares() && other.Ref() == formerSharingRef(s.Plan.Former):
			demoted.Status = SharingFormer
		case other.Status == SharingProven, other.Status == SharingFormer:
			demoted.Status = SharingSuperseded
		case other.Status == SharingStaged:
			demoted.Status = SharingDropped
		default:
			continue
		}
		t.putRow(&demoted)
	}
}

// dropSharing marks a sharing that never became current as dropped, and evicts old sharings if there
// are too many.
func (t *txn) dropSharing(s *SharingRow) {
	dropped := *s
	dropped.Status = SharingDropped
	t.putRow(&dropped)
	t.evictOldSharings()
}
