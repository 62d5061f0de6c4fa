package dkek

import (
	"errors"
	"slices"
)

// A rekey replaces the DKEK of a running cluster with a newly generated one. Keys that are still
// wrapped under the former DKEK cannot be unwrapped without it, so the holders retain its shares until
// a later reshare retires it.
//
// The dealing plan tracks this in [Plan.Former], which identifies the former DKEK by its check value and
// its last sharing. The rekey sets the field, and each reshare copies it. The reshare that retires the
// former DKEK also sets [Former.Retired].

// IsRekey reports whether the plan deals a new DKEK to replace that of a running cluster. Such a plan
// names a former DKEK. So does the plan of every later reshare, but a reshare is dealt from an existing
// sharing, whose hash is in p.Previous. A rekey is dealt from random secrets, and leaves p.Previous zero.
func (p *Plan) IsRekey() bool { return p.Former != nil && p.Previous == Hash{} }

// RetainsShares reports whether the holders must still retain their shares of the former DKEK. It
// returns false if f is nil, which means that there is no former DKEK.
func (f *Former) RetainsShares() bool { return f != nil && !f.Retired }

// Equal reports whether f and other are both nil, or have the same fields.
func (f *Former) Equal(other *Former) bool {
	if f == nil || other == nil {
		return f == other
	}
	return *f == *other
}

// AsRetired returns a copy of f with Retired set. It returns nil if f is nil.
func (f *Former) AsRetired() *Former {
	if f == nil {
		return nil
	}
	retired := *f
	retired.Retired = true
	return &retired
}

// AsFormer returns the value of [Plan.Former] for a rekey that replaces s. kcv is the check value of
// the DKEK that s shares.
func (s *Sharing) AsFormer(kcv KCV) *Former {
	return &Former{Epoch: s.Plan.Epoch, Attempt: s.Plan.Attempt, Hash: s.Hash(), KCV: kcv}
}

// validateFormer checks that p.Former, if set, is complete and consistent with the rest of the plan.
func (p *Plan) validateFormer() error {
	former := p.Former
	if former == nil {
		return nil
	}

	identifiesSharing := former.Epoch != 0 && former.Attempt != 0 && former.Hash != Hash{}
	identifiesOtherDKEK := former.KCV != KCV{} && former.KCV != p.KCV
	if !identifiesSharing || !identifiesOtherDKEK || former.Epoch >= p.Epoch {
		return errors.New("the former DKEK must be another one, of an earlier epoch")
	}
	if !p.IsRekey() {
		return nil
	}

	// In a rekey, all holders generate the new DKEK together. Every holder is therefore a dealer, the DKEK
	// is not imported, and its check value cannot be known in advance. The former DKEK cannot be retired
	// yet, because the keys are still wrapped under it.
	generatedByAllHolders := p.Origin != Imported && p.KCV == KCV{} && slices.Equal(p.Dealers, p.Holders)
	if former.Retired || !generatedByAllHolders {
		return errors.New("a new DKEK is drawn by all holders, and keeps the shares of the former one")
	}
	return nil
}

// Replaces checks that p is a valid plan for a rekey of the sharing previous, whose DKEK has the check
// value kcv. If it is not, the error wraps [ErrInvalidPlan].
//
// A rekey must keep the holders and the threshold. It is allowed only if the DKEK that an earlier
// rekey replaced has been retired, because a plan can track only one former DKEK.
func (p *Plan) Replaces(previous *Sharing, kcv KCV) error {
	if err := p.Validate(); err != nil {
		return err
	}
	old := &previous.Plan
	// The old plan has no check value if it generated its DKEK. If it has one, that must be kcv.
	matchesPrevious := p.Cluster == old.Cluster && !old.contradictsKCV(kcv)
	sameNode := func(a, b Holder) bool { return a.Node == b.Node } // a holder may have rotated its node key
	switch {
	case !p.IsRekey() || !matchesPrevious:
		return invalidPlanError("rekey", "it deals no new DKEK for the sharing before it")
	case old.Former.RetainsShares():
		return invalidPlanError("rekey", "the DKEK that was replaced before is not retired yet")
	case p.Threshold != old.Threshold || !slices.EqualFunc(p.Holders, old.Holders, sameNode):
		return invalidPlanError("rekey", "other holders or another threshold: reshare first")
	}
	// p must have a later epoch than previous, and name the DKEK of previous as its former DKEK.
	return p.checkEpochAndFormer(previous, previous.AsFormer(kcv))
}

// Retires checks that p is a valid plan for a reshare of previous that retires the former DKEK. It
// applies the rules of an ordinary reshare (see [Plan.Follows]), except that previous must name a former
// DKEK and p must mark that DKEK as retired. kcv is the check value of the current DKEK.
func (p *Plan) Retires(previous *Sharing, kcv KCV) error {
	if previous.Plan.Former == nil {
		return invalidPlanError("reshare", "there is no former DKEK to retire")
	}
	return p.checkReshare(previous, kcv, previous.Plan.Former.AsRetired())
}
