package dkek

import (
	"bytes"
	"fmt"
	"slices"
)

// This file validates the public data of a sharing. A dealing [Plan] lists the dealers, the holders and
// the threshold. Each dealer publishes a [Dealing], which has the Shamir x coordinate and the commitment
// (a salted hash) of each of its sub-shares. The plan and its dealings form a [Sharing].
//
// The Validate methods check one value for consistency. [Plan.Follows] and [Plan.FollowsTyped] check the
// plan of a reshare against the previous sharing, which the reshare replaces. That sharing is of the same
// DKEK. In contrast, the former DKEK ([Plan.Former]) is a different one, which a rekey has replaced.
//
// Many rules concern the plan's [Origin], which records who may have known the DKEK:
//
//   - [Dealt]: all holders generated the DKEK together, without any of them seeing it.
//   - [Imported]: the DKEK was entered from share files that people keep outside the cluster.
//   - [Single]: the DKEK has had a threshold of 1 at some time, so a single share revealed it.

// HolderIndex returns the index of the node in p.Holders, or -1 if it is not a holder.
func (p *Plan) HolderIndex(id NodeID) int { return indexOfNode(p.Holders, id) }

// DealerIndex returns the index of the node in p.Dealers, or -1 if it is not a dealer.
func (p *Plan) DealerIndex(id NodeID) int { return indexOfNode(p.Dealers, id) }

func indexOfNode(nodes []Holder, id NodeID) int {
	for i := range nodes {
		if nodes[i].Node == id {
			return i
		}
	}
	return -1
}

// Validate checks that the plan is complete and internally consistent. If it is not, the error wraps
// [ErrInvalidPlan].
func (p *Plan) Validate() error {
	fail := func(format string, args ...any) error {
		return fmt.Errorf("dkek: plan: %w: %s", ErrInvalidPlan, fmt.Sprintf(format, args...))
	}

	// The first sharing of a DKEK generates or imports it. Every later one is dealt from an existing
	// sharing, whose hash is p.Previous, so its check value is known in advance.
	isFirstSharing := p.Previous == Hash{}
	generatesDKEKJointly := isFirstSharing && p.Origin == Dealt
	switch {
	case p.Cluster == ClusterID{}:
		return fail("no cluster")
	case p.Epoch == 0:
		return fail("epochs start at 1")
	case p.Attempt == 0:
		return fail("attempts start at 1")
	case p.Origin != Dealt && p.Origin != Imported && p.Origin != Single:
		return fail("unknown origin")
	case p.Threshold < 1 || p.Threshold > len(p.Holders):
		return fail("threshold %d of %d holders", p.Threshold, len(p.Holders))
	case p.Threshold == 1 && p.Origin != Single:
		// With a threshold of 1 each holder knows the DKEK, which the origin must record.
		return fail("threshold 1 makes the origin %q", Single)
	case p.Threshold > 1 && isFirstSharing && p.Origin == Single:
		// With a higher threshold, Single can only be inherited from an earlier sharing.
		return fail("origin %q with threshold %d, and no sharing before it", Single, p.Threshold)
	case !isFirstSharing && p.KCV == KCV{}:
		return fail("a reshare needs the key check value of its DKEK")
	case generatesDKEKJointly && p.KCV != KCV{}:
		return fail("it has a key check value, but its DKEK is not dealt yet")
	}
	if err := p.validateFormer(); err != nil {
		return fail("%v", err)
	}

	if err := validateNodes(p.Holders); err != nil {
		return fail("holders: %v", err)
	}
	if err := validateNodes(p.Dealers); err != nil {
		return fail("dealers: %v", err)
	}
	for _, dealer := range p.Dealers {
		if i := p.HolderIndex(dealer.Node); i >= 0 && p.Holders[i] != dealer {
			return fail("node %v has one key as a holder and another as a dealer", dealer.Node)
		}
	}
	// The origin Dealt requires every holder to contribute, so that none has to trust another's randomness.
	if generatesDKEKJointly && !slices.Equal(p.Dealers, p.Holders) {
		return fail("the first DKEK is dealt by all holders")
	}
	return nil
}

// validateNodes checks a list of holders or dealers. It must have 1 to MaxHolders entries, be sorted
// by node ID, and contain no zero or repeated IDs or fingerprints.
func validateNodes(nodes []Holder) error {
	if len(nodes) < 1 || len(nodes) > MaxHolders {
		return fmt.Errorf("%d nodes: wants 1 to %d", len(nodes), MaxHolders)
	}
	seen := make(map[Fingerprint]bool)
	for i, node := range nodes {
		switch {
		case node.Node == NodeID{} || node.Fingerprint == Fingerprint{}:
			return fmt.Errorf("entry %d has no ID or no fingerprint", i)
		case i > 0 && bytes.Compare(nodes[i-1].Node[:], node.Node[:]) >= 0:
			return fmt.Errorf("entry %d is a duplicate or out of order", i)
		case seen[node.Fingerprint]:
			return fmt.Errorf("entry %d has the key of another entry", i)
		}
		seen[node.Fingerprint] = true
	}
	return nil
}

// Follows checks that p is a valid plan for a reshare of previous, whose DKEK has the check value kcv.
// If it is not, the error wraps [ErrInvalidPlan].
//
// A reshare must refer to previous by its hash and have a later epoch. It must keep the cluster, the
// check value, the former DKEK and the origin, except that a threshold of 1 changes the origin to
// [Single]. Its dealers must be exactly a threshold of the previous holders.
func (p *Plan) Follows(previous *Sharing, kcv KCV) error {
	return p.checkReshare(previous, kcv, previous.Plan.Former)
}

// checkReshare implements [Plan.Follows], with wantFormer as the required value of p.Former.
func (p *Plan) checkReshare(previous *Sharing, kcv KCV, wantFormer *Former) error {
	if err := p.checkSameDKEKAndOrigin("reshare", previous, kcv, previous.Plan.Origin); err != nil {
		return err
	}
	if err := p.checkEpochAndFormer(previous, wantFormer); err != nil {
		return err
	}
	return p.checkDealersCanReconstruct("reshare", previous)
}

// checkDealersCanReconstruct checks that the dealers are exactly a threshold of the holders of previous, so
// that the XOR of their partials is the DKEK. planKind names the kind of plan in errors.
func (p *Plan) checkDealersCanReconstruct(planKind string, previous *Sharing) error {
	old := &previous.Plan
	if len(p.Dealers) != old.Threshold {
		return invalidPlanError(planKind, "%d nodes would distribute shares, but exactly %d are required",
			len(p.Dealers), old.Threshold)
	}

	// A node may have rotated its key since it received its share, so its fingerprint in p can differ
	// from the one in previous. Only the node IDs are therefore compared. The dealers' current keys are
	// checked elsewhere: the operators approve them with p, and the caller compares them with the keys
	// of the cluster's members.
	//
	// Even a node that impersonated a dealer would gain nothing. A dealer receives no secrets. If it deals
	// anything but the right partial, the result is another DKEK, which the check value exposes.
	for _, dealer := range p.Dealers {
		if old.HolderIndex(dealer.Node) < 0 {
			return invalidPlanError(planKind,
				"node %v cannot distribute new shares, because it is not a current share holder", dealer.Node)
		}
	}
	return nil
}

// FollowsTyped checks that p is a valid plan for a reshare from share files that people keep outside
// the cluster. In such a reshare the dealers' secrets are entered ("typed in") from those files, instead
// of being derived from shares of previous.
//
// It is like [Plan.Follows], with two differences. First, any node may be a dealer, because the dealers
// need no shares. The check value will show whether the files contain the right DKEK. Second, the origin
// normally becomes [Imported] (see [Origin.Typed]).
func (p *Plan) FollowsTyped(previous *Sharing, kcv KCV) error {
	if err := p.checkSameDKEKAndOrigin("reshare", previous, kcv, previous.Plan.Origin.Typed()); err != nil {
		return err
	}
	return p.checkEpochAndFormer(previous, previous.Plan.Former)
}

// Typed returns the origin that a DKEK has after a reshare from share files that people have typed in.
// The files show that the DKEK exists outside the cluster, so the result is [Imported], unless o is
// [Single], which is permanent.
func (o Origin) Typed() Origin {
	if o == Single {
		return Single
	}
	return Imported
}

// checkSameDKEKAndOrigin validates p, and checks that it is dealt from previous and keeps its cluster
// and its check value kcv. The origin must be wantOrigin, or [Single] if p has a threshold of 1.
// planKind names the kind of plan in errors.
func (p *Plan) checkSameDKEKAndOrigin(planKind string, previous *Sharing, kcv KCV, wantOrigin Origin) error {
	if err := p.Validate(); err != nil {
		return err
	}
	old := &previous.Plan
	if p.Threshold == 1 {
		wantOrigin = Single
	}
	switch {
	case p.Cluster != old.Cluster:
		return invalidPlanError(planKind, "it belongs to another cluster")
	case p.Previous != previous.Hash():
		return invalidPlanError(planKind, "it does not refer to the previous set of DKEK shares")
	case p.KCV != kcv || old.contradictsKCV(kcv):
		return invalidPlanError(planKind, "the key check value must not change")
	case p.Origin != wantOrigin:
		return invalidPlanError(planKind, "the DKEK's origin is %q, but must be %q", p.Origin, wantOrigin)
	}
	return nil
}

// contradictsKCV reports whether the plan specifies a check value other than kcv. A plan that generates
// a DKEK specifies none, and so does not contradict any value.
func (p *Plan) contradictsKCV(kcv KCV) bool { return p.KCV != KCV{} && p.KCV != kcv }

// checkEpochAndFormer checks that p.Former, the record of the DKEK that a rekey replaced, equals
// wantFormer, and that p has a later epoch than previous.
func (p *Plan) checkEpochAndFormer(previous *Sharing, wantFormer *Former) error {
	if !p.Former.Equal(wantFormer) {
		return invalidPlanError("reshare", "it names another former DKEK, or keeps its shares differently")
	}
	if p.Epoch <= previous.Plan.Epoch {
		return invalidPlanError("reshare", "epoch %d is not after %d", p.Epoch, previous.Plan.Epoch)
	}
	return nil
}

// invalidPlanError returns an error that wraps [ErrInvalidPlan]. planKind is "reshare", "rekey" or
// "escrow".
func invalidPlanError(planKind, format string, args ...any) error {
	return fmt.Errorf("dkek: %s plan: %w: %s", planKind, ErrInvalidPlan, fmt.Sprintf(format, args...))
}

// Validate checks that the plan is valid, and that the sharing has one valid dealing for each dealer,
// in the order of Plan.Dealers.
func (s *Sharing) Validate() error {
	if err := s.Plan.Validate(); err != nil {
		return err
	}
	if len(s.Dealings) != len(s.Plan.Dealers) {
		return fmt.Errorf("dkek: sharing: %w: %d dealings of %d dealers",
			ErrInvalidPlan, len(s.Dealings), len(s.Plan.Dealers))
	}
	for i := range s.Dealings {
		if s.Dealings[i].Dealer != s.Plan.Dealers[i].Node {
			return &ShareError{
				Op:     "sharing",
				Dealer: s.Plan.Dealers[i].Node,
				Reason: WrongDealer,
				Detail: "missing or out of order",
			}
		}
		if err := s.Dealings[i].Validate(&s.Plan); err != nil {
			return err
		}
	}
	return nil
}

// Validate checks that the dealing comes from a dealer in plan, and has an x coordinate and a nonzero
// commitment for each holder. Shamir's scheme requires the x coordinates to be nonzero and distinct.
// The error is a [*ShareError], which names the holder if a single entry is at fault.
func (d *Dealing) Validate(plan *Plan) error {
	fail := func(holder NodeID, reason Reason) error {
		return &ShareError{Op: "dealing", Holder: holder, Dealer: d.Dealer, Reason: reason}
	}
	var noHolder NodeID // for failures that concern the whole dealing
	if plan.DealerIndex(d.Dealer) < 0 {
		return fail(noHolder, NotParticipant)
	}
	if len(d.X) != len(plan.Holders) || len(d.Commitments) != len(plan.Holders) {
		return fail(noHolder, BadLength)
	}
	for i, x := range d.X {
		if x == 0 {
			return fail(plan.Holders[i].Node, ZeroX)
		}
		if bytes.IndexByte(d.X[:i], x) >= 0 {
			return fail(plan.Holders[i].Node, Duplicate)
		}
		if d.Commitments[i] == (Hash{}) {
			return fail(plan.Holders[i].Node, BadFormat)
		}
	}
	return nil
}

// NewSharing builds and validates the sharing that consists of plan and dealings. There must be one
// dealing from each dealer, in any order.
func NewSharing(plan *Plan, dealings []Dealing) (*Sharing, error) {
	s := &Sharing{Plan: plan.clone(), Dealings: append([]Dealing(nil), dealings...)}
	slices.SortFunc(s.Dealings, func(a, b Dealing) int { return bytes.Compare(a.Dealer[:], b.Dealer[:]) })
	if err := s.Validate(); err != nil {
		return nil, err
	}
	return s, nil
}
