package fsm

// RequireAuditSince is the first command version that has [Policy.RequireAudit].
const RequireAuditSince = 13

// RequiresAudit reports whether the current policy has [Policy.RequireAudit].
func (v *View) RequiresAudit() bool { return v.clusterRow != nil && v.clusterRow.Policy.RequireAudit }

// hasRequireAuditField reports whether a proposal has a field that requires [RequireAuditSince]. p may be nil.
func (p *Proposal) hasRequireAuditField() bool {
	return p != nil && (p.Policy.RequireAudit || p.EndsRequireAudit)
}

// checkEndsRequireAudit refuses a proposal that turns required auditing off without declaring it. Such a proposal could
// come from a program that does not know the setting, and an approver's older program would not show the change.
func (t *txn) checkEndsRequireAudit(p *Proposal) *Error {
	if ends := t.RequiresAudit() && !p.Policy.RequireAudit; ends != p.EndsRequireAudit {
		return refuse(BadRequest, "a proposal must set EndsRequireAudit if it turns required auditing off, and only then")
	}
	return nil
}

// OnlyEndsRequireAudit reports whether a command opens or approves a ceremony that turns [Policy.RequireAudit] off and
// changes nothing else. Nodes must propose such a command whatever the state of their audit sinks. Otherwise a cluster
// in which no node has a working sink could never turn the setting off.
func OnlyEndsRequireAudit(v *View, body Body) bool {
	if !v.RequiresAudit() {
		return false
	}
	var open []byte
	switch b := body.(type) {
	case *CeremonyOpen:
		open = b.Open
	case *CeremonyApprove:
		if c, ok := v.Ceremony(b.Ceremony); ok {
			open = c.Open
		}
	}
	o, err := parseCeremonyRequest(open)
	if err != nil || o.Proposal == nil {
		return false
	}
	policy := v.clusterRow.Policy
	policy.RequireAudit = false
	return !o.Proposal.Changes(v.clusterRow.Operators, policy)
}
