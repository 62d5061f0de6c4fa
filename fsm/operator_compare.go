package fsm

import "slices"

// The state machine enacts an approved change of the operators, the cluster's policy or a key's
// approval rule even if it changes no value, and voids the open ceremonies that depend on the
// previous operators, policy or rule. The comparisons in this file let callers detect such a redundant
// change before anybody signs it.

// Changes reports whether p differs from the given operator set and policy. Renaming an operator
// counts as a change. Replacing a zero Copies, StaleFor or DeleteWait with its default does not.
func (p *Proposal) Changes(set OperatorSet, policy Policy) bool {
	sameOperator := func(a, b Operator) bool { return sameOperatorKey(a, b) && a.Name == b.Name }
	return p.Approvals != set.Approvals ||
		!slices.EqualFunc(p.Operators, set.Operators, sameOperator) ||
		!p.Policy.equal(policy)
}

// equal reports whether p and other have the same settings. Copies, StaleFor and DeleteWait are
// compared by their effective values, so that zero equals the default.
func (p Policy) equal(other Policy) bool {
	return p.CopiesOrDefault() == other.CopiesOrDefault() &&
		p.StaleTime() == other.StaleTime() &&
		p.DeleteTime() == other.DeleteTime() &&
		p.Threshold == other.Threshold &&
		slices.Equal(p.Legacy, other.Legacy) &&
		p.DualControl == other.DualControl &&
		p.Rebuilding == other.Rebuilding &&
		p.RequireAudit == other.RequireAudit
}

// Equal reports whether r and other require the same approvals. It compares approvers by their
// public keys, and ignores their names.
func (r KeyRule) Equal(other KeyRule) bool {
	return r.Approvals == other.Approvals &&
		r.ExcludesAsker == other.ExcludesAsker &&
		slices.EqualFunc(r.Approvers, other.Approvers, sameOperatorKey) &&
		slices.EqualFunc(r.Clients, other.Clients, sameOperatorKey)
}

// sameOperatorKey reports whether a and b have the same public key.
func sameOperatorKey(a, b Operator) bool { return a.Fingerprint() == b.Fingerprint() }
