package fsm

import "slices"

// A change of the operators, the cluster's policy or a key's approval rule has a side effect: it
// voids the open ceremonies that depend on the previous values. That happens even if the new values
// are the same. The comparisons in this file let callers detect such a redundant change before
// anybody signs it.

// Changes reports whether p differs from the given operator set and policy. Renaming an operator
// counts as a change. Setting a policy field to its default explicitly does not (see [Policy.equal]).
func (p *Proposal) Changes(set OperatorSet, policy Policy) bool {
	sameOperator := func(a, b Operator) bool { return sameOperatorKey(a, b) && a.Name == b.Name }
	return p.Approvals != set.Approvals ||
		!slices.EqualFunc(p.Operators, set.Operators, sameOperator) ||
		!p.Policy.equal(policy)
}

// equal reports whether p and other have the same settings. In the fields Copies, StaleFor and
// DeleteWait, zero stands for a default. They are therefore compared by their effective values, which
// CopiesOrDefault, StaleTime and DeleteTime return.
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
