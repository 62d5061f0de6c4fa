//go:build faults

package dkek

// CorruptSubShare simulates a malicious dealer in fault-injection tests. It flips one bit of
// holder's sub-share, so that the sub-share no longer lies on the dealer's Shamir polynomial, and
// updates the dealer's commitment (the published hash of the sub-share) to match.
//
// The sub-share therefore passes verification, but any set of shares that includes it combines to
// the wrong DKEK. holder must be one of the holders in the dealing plan.
func (s *SubShares) CorruptSubShare(holder NodeID) {
	i := s.plan.HolderIndex(holder)
	s.subShares[i].data.With(func(sub []byte) {
		sub[0] ^= 1
		s.dealing.Commitments[i] = computeCommitment(&s.plan, s.dealing.Dealer, holder, sub)
	})
}
