package dkek

// This file keeps the released names that have been replaced, so that existing programs compile.

// Fresh reports whether the plan replaces the DKEK.
//
// Deprecated: Use [Plan.IsRekey].
func (p *Plan) Fresh() bool { return p.IsRekey() }

// Kept reports whether the holders retain their shares of the former DKEK.
//
// Deprecated: Use [Former.RetainsShares].
func (f *Former) Kept() bool { return f.RetainsShares() }
