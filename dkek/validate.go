package dkek

import (
	"bytes"
	"fmt"
	"slices"
)

// HolderIndex returns the holder's place in the plan, or -1.
func (p *Plan) HolderIndex(id NodeID) int { return indexOfNode(p.Holders, id) }

// DealerIndex returns the dealer's place in the plan, or -1.
func (p *Plan) DealerIndex(id NodeID) int { return indexOfNode(p.Dealers, id) }

func indexOfNode(list []Holder, id NodeID) int {
	for i := range list {
		if list[i].Node == id {
			return i
		}
	}
	return -1
}

// Validate refuses, with [ErrInvalidPlan], a plan that contradicts itself. [Plan.Follows] compares it
// with the sharing before it.
func (p *Plan) Validate() error {
	fail := func(format string, args ...any) error {
		return fmt.Errorf("dkek: plan: %w: %s", ErrInvalidPlan, fmt.Sprintf(format, args...))
	}
	first := p.Previous == Hash{}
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
		return fail("threshold 1 makes the origin %q", Single)
	case p.Threshold > 1 && first && p.Origin == Single:
		return fail("origin %q with threshold %d, and no sharing before it", Single, p.Threshold)
	case !first && p.KCV == KCV{}:
		return fail("a reshare needs the key check value of its DKEK")
	case first && p.Origin == Dealt && p.KCV != KCV{}:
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
	if first && p.Origin == Dealt && !slices.Equal(p.Dealers, p.Holders) {
		return fail("the first DKEK is dealt by all holders")
	}
	return nil
}

func validateNodes(list []Holder) error {
	if len(list) < 1 || len(list) > MaxHolders {
		return fmt.Errorf("%d nodes: wants 1 to %d", len(list), MaxHolders)
	}
	keys := make(map[Fingerprint]bool)
	for i, node := range list {
		switch {
		case node.Node == NodeID{} || node.Fingerprint == Fingerprint{}:
			return fmt.Errorf("entry %d has no ID or no fingerprint", i)
		case i > 0 && bytes.Compare(list[i-1].Node[:], node.Node[:]) >= 0:
			return fmt.Errorf("entry %d is a duplicate or out of order", i)
		case keys[node.Fingerprint]:
			return fmt.Errorf("entry %d has the key of another entry", i)
		}
		keys[node.Fingerprint] = true
	}
	return nil
}

// Follows refuses, with [ErrInvalidPlan], a plan that is not a reshare of previous, whose check value is
// kcv. Reasons are another DKEK, an epoch that is not later, dealers that are not t of the
// previous holders' nodes, an origin that claims more, or another former DKEK.
func (p *Plan) Follows(previous *Sharing, kcv KCV) error {
	return p.checkReshare(previous, kcv, previous.Plan.Former)
}

func (p *Plan) checkReshare(previous *Sharing, kcv KCV, former *Former) error {
	if err := p.checkSameDKEKAndOrigin("reshare", previous, kcv, previous.Plan.Origin); err != nil {
		return err
	}
	if err := p.checkEpochAndFormer(previous, former); err != nil {
		return err
	}
	return p.checkDealersAreQuorum("reshare", previous)
}

// checkDealersAreQuorum refuses dealers that are not t of the holders of previous.
func (p *Plan) checkDealersAreQuorum(what string, previous *Sharing) error {
	old := &previous.Plan
	if len(p.Dealers) != old.Threshold {
		return invalidPlanError(what, "%d dealers, wants %d", len(p.Dealers), old.Threshold)
	}
	// Dealers are compared by node and not by key: a node's key may have been rotated since it got
	// its share, but its ID never changes. The plan, which operators approve, says which key a
	// dealer has now, and the caller compares that with the members. Dealing in another node's
	// name gains nothing: a dealer is sent nothing, and anything but the partial of that share
	// gives another check value.
	for _, dealer := range p.Dealers {
		if old.HolderIndex(dealer.Node) < 0 {
			return invalidPlanError(what, "dealer %v is not a holder of the sharing before it", dealer.Node)
		}
	}
	return nil
}

// FollowsTyped is [Plan.Follows] for a reshare whose shares were typed in and are not those of
// previous. They must give the same DKEK, which kcv shows. Any node may deal them. The origin
// becomes imported, or stays single.
func (p *Plan) FollowsTyped(previous *Sharing, kcv KCV) error {
	if err := p.checkSameDKEKAndOrigin("reshare", previous, kcv, previous.Plan.Origin.Typed()); err != nil {
		return err
	}
	return p.checkEpochAndFormer(previous, previous.Plan.Former)
}

// Typed returns what this origin becomes once shares of the DKEK were typed in.
func (o Origin) Typed() Origin {
	if o == Single {
		return Single
	}
	return Imported
}

// checkSameDKEKAndOrigin refuses a plan that has another DKEK than previous, or another origin than the one
// given.
func (p *Plan) checkSameDKEKAndOrigin(what string, previous *Sharing, kcv KCV, origin Origin) error {
	if err := p.Validate(); err != nil {
		return err
	}
	old := &previous.Plan
	if p.Threshold == 1 {
		origin = Single
	}
	switch {
	case p.Cluster != old.Cluster:
		return invalidPlanError(what, "of another cluster")
	case p.Previous != previous.Hash():
		return invalidPlanError(what, "does not name the sharing before it")
	case p.KCV != kcv || old.KCV != KCV{} && old.KCV != kcv:
		return invalidPlanError(what, "key check value changes")
	case p.Origin != origin:
		return invalidPlanError(what, "origin %q, wants %q", p.Origin, origin)
	}
	return nil
}

// checkEpochAndFormer refuses an epoch that is not later than that of previous, and any other former DKEK than this one.
func (p *Plan) checkEpochAndFormer(previous *Sharing, former *Former) error {
	if !p.Former.Equal(former) {
		return invalidPlanError("reshare", "it names another former DKEK, or keeps its shares differently")
	}
	if p.Epoch <= previous.Plan.Epoch {
		return invalidPlanError("reshare", "epoch %d is not after %d", p.Epoch, previous.Plan.Epoch)
	}
	return nil
}

func invalidPlanError(what, format string, args ...any) error {
	return fmt.Errorf("dkek: %s plan: %w: %s", what, ErrInvalidPlan, fmt.Sprintf(format, args...))
}

// Validate checks the plan, and that there is one complete dealing for every
// dealer, in order.
func (s *Sharing) Validate() error {
	if err := s.Plan.Validate(); err != nil {
		return err
	}
	if len(s.Dealings) != len(s.Plan.Dealers) {
		return fmt.Errorf("dkek: sharing: %w: %d dealings of %d dealers", ErrInvalidPlan, len(s.Dealings), len(s.Plan.Dealers))
	}
	for i := range s.Dealings {
		if s.Dealings[i].Dealer != s.Plan.Dealers[i].Node {
			return &ShareError{Op: "sharing", Dealer: s.Plan.Dealers[i].Node, Reason: WrongDealer, Detail: "missing or out of order"}
		}
		if err := s.Dealings[i].Validate(&s.Plan); err != nil {
			return err
		}
	}
	return nil
}

// Validate refuses a dealing that does not fit the plan, with the holder whose
// entry is wrong: x = 0, two equal x, a wrong number of entries.
func (d *Dealing) Validate(plan *Plan) error {
	fail := func(holder NodeID, reason Reason) error {
		return &ShareError{Op: "dealing", Holder: holder, Dealer: d.Dealer, Reason: reason}
	}
	if plan.DealerIndex(d.Dealer) < 0 {
		return fail(NodeID{}, NotParticipant)
	}
	if len(d.X) != len(plan.Holders) || len(d.Commitments) != len(plan.Holders) {
		return fail(NodeID{}, BadLength)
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

// NewSharing joins a plan and its dealings, one of every dealer, in any order.
func NewSharing(plan *Plan, dealings []Dealing) (*Sharing, error) {
	s := &Sharing{Plan: plan.clone(), Dealings: append([]Dealing(nil), dealings...)}
	slices.SortFunc(s.Dealings, func(a, b Dealing) int { return bytes.Compare(a.Dealer[:], b.Dealer[:]) })
	if err := s.Validate(); err != nil {
		return nil, err
	}
	return s, nil
}
