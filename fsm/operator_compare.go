package fsm

import "slices"

// Changes reports whether a proposal differs from an operator set and a policy. A setting of 0 equals its
// default. An operator with another key is a change, and so is one with another name.
func (p *Proposal) Changes(set OperatorSet, policy Policy) bool {
	sameOperator := func(a, b Operator) bool { return sameOperatorKey(a, b) && a.Name == b.Name }
	return p.Approvals != set.Approvals || !slices.EqualFunc(p.Operators, set.Operators, sameOperator) ||
		!p.Policy.equal(policy)
}

func (p Policy) equal(other Policy) bool {
	return p.CopiesOrDefault() == other.CopiesOrDefault() && p.StaleTime() == other.StaleTime() &&
		p.DeleteTime() == other.DeleteTime() && p.Threshold == other.Threshold &&
		slices.Equal(p.Legacy, other.Legacy) && p.DualControl == other.DualControl && p.Rebuilding == other.Rebuilding &&
		p.RequireAudit == other.RequireAudit
}

// Equal reports whether two rules demand the same approvals. It compares the approvers' keys, not their names.
func (r KeyRule) Equal(other KeyRule) bool {
	return r.Approvals == other.Approvals && r.ExcludesAsker == other.ExcludesAsker &&
		slices.EqualFunc(r.Approvers, other.Approvers, sameOperatorKey) && slices.EqualFunc(r.Clients, other.Clients, sameOperatorKey)
}

func sameOperatorKey(a, b Operator) bool { return a.Fingerprint() == b.Fingerprint() }
