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

// Escrows checks that the plan is a valid dealing plan for an escrow to these people.
//
// Deprecated: Use [Plan.ValidateEscrowPeople].
func (p *Plan) Escrows(ceremonyID [16]byte, people []Person) error {
	return p.ValidateEscrowPeople(ceremonyID, people)
}

// EscrowOf checks that the plan can be dealt as an escrow of source.
//
// Deprecated: Use [Plan.ValidateEscrowSource].
func (p *Plan) EscrowOf(source *Sharing, kcv KCV) error { return p.ValidateEscrowSource(source, kcv) }
