//go:build faults

package dkek

// CorruptSubShare moves a holder's point off the dealer's polynomial, and commits to the new point. Tests use
// it to make a dealer lie.
func (d *SubShares) CorruptSubShare(holder NodeID) {
	i := d.plan.HolderIndex(holder)
	d.subShares[i].data.With(func(q []byte) {
		q[0] ^= 1
		d.dealing.Commitments[i] = computeCommitment(&d.plan, d.dealing.Dealer, holder, q)
	})
}
