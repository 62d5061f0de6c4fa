package dkek

import (
	"errors"
	"slices"
)

// IsRekey reports whether the plan deals a new DKEK, which replaces that of a running cluster.
func (p *Plan) IsRekey() bool { return p.Former != nil && p.Previous == Hash{} }

// RetainsShares reports whether there is a former DKEK whose shares are kept. f may be nil.
func (f *Former) RetainsShares() bool { return f != nil && !f.Retired }

// Equal compares two values, which may be nil.
func (f *Former) Equal(other *Former) bool {
	return f == other || f != nil && other != nil && *f == *other
}

// AsRetired returns a copy that is retired; nil for nil.
func (f *Former) AsRetired() *Former {
	if f == nil {
		return nil
	}
	retired := *f
	retired.Retired = true
	return &retired
}

// AsFormer returns what a fresh plan says of the sharing that it replaces, whose check value is kcv.
func (s *Sharing) AsFormer(kcv KCV) *Former {
	return &Former{Epoch: s.Plan.Epoch, Attempt: s.Plan.Attempt, Hash: s.Hash(), KCV: kcv}
}

func (p *Plan) validateFormer() error {
	switch f := p.Former; {
	case f == nil:
	case f.Epoch == 0 || f.Epoch >= p.Epoch || f.Attempt == 0 || f.Hash == Hash{} || f.KCV == KCV{} || f.KCV == p.KCV:
		return errors.New("the former DKEK must be another one, of an earlier epoch")
	case p.IsRekey() && (f.Retired || p.Origin == Imported || p.KCV != KCV{} || !slices.Equal(p.Dealers, p.Holders)):
		return errors.New("a new DKEK is drawn by all holders, and keeps the shares of the former one")
	}
	return nil
}

// Replaces refuses, with [ErrInvalidPlan], a plan that does not deal a new DKEK in the place of that of previous, whose check value
// is kcv. It must have the same holders and threshold, and the DKEK before that one must be retired.
func (p *Plan) Replaces(previous *Sharing, kcv KCV) error {
	if err := p.Validate(); err != nil {
		return err
	}
	old := &previous.Plan
	switch {
	case !p.IsRekey() || p.Cluster != old.Cluster || old.KCV != KCV{} && old.KCV != kcv:
		return invalidPlanError("rekey", "it deals no new DKEK for the sharing before it")
	case old.Former.RetainsShares():
		return invalidPlanError("rekey", "the DKEK that was replaced before is not retired yet")
	case p.Threshold != old.Threshold || !slices.EqualFunc(p.Holders, old.Holders, func(a, b Holder) bool { return a.Node == b.Node }):
		return invalidPlanError("rekey", "other holders or another threshold: reshare first")
	}
	return p.checkEpochAndFormer(previous, previous.AsFormer(kcv))
}

// Retires is [Plan.Follows] for the reshare that retires the former DKEK.
func (p *Plan) Retires(previous *Sharing, kcv KCV) error {
	if previous.Plan.Former == nil {
		return invalidPlanError("reshare", "there is no former DKEK to retire")
	}
	return p.checkReshare(previous, kcv, previous.Plan.Former.AsRetired())
}
