package fsm

// Nodes send their audit records to external destinations, called sinks. If the cluster's policy
// has [Policy.RequireAudit], each node must mark at least one sink as required in its configuration.
// A node that does not do so refuses key operations and audited changes. It still accepts the commands
// that [IsProtective] lists, and those that only turn the setting off ([OnlyEndsRequireAudit]).
//
// Sinks are local settings, so each node enforces this for itself. The replicated state stores
// RequireAudit, and ensures that a [Proposal], the content of a ceremony that changes the operators or
// the policy, cannot turn the setting off unnoticed.

// requireAuditSince is the first command version that has [Policy.RequireAudit].
const requireAuditSince = 13

// RequiresAudit reports whether [Policy.RequireAudit] is set in the current policy.
func (v *View) RequiresAudit() bool { return v.clusterRow != nil && v.clusterRow.Policy.RequireAudit }

// hasRequireAuditField reports whether the proposal sets a field that was introduced in command
// version [requireAuditSince]. It returns false if p is nil.
func (p *Proposal) hasRequireAuditField() bool {
	return p != nil && (p.Policy.RequireAudit || p.EndsRequireAudit)
}

// checkEndsRequireAudit checks that a proposal sets EndsRequireAudit if and only if it turns
// required auditing off.
//
// A proposal contains the entire new policy. Without this check, a program that predates the setting
// would turn it off by omitting it, and an approver's older program would not display that change.
func (t *txn) checkEndsRequireAudit(p *Proposal) *Error {
	if turnsOff := t.RequiresAudit() && !p.Policy.RequireAudit; turnsOff != p.EndsRequireAudit {
		return refuse(BadRequest,
			"malformed ceremony request: "+
				"EndsRequireAudit must be set if and only if the change turns required auditing off")
	}
	return nil
}

// OnlyEndsRequireAudit reports whether body opens or approves a ceremony that turns
// [Policy.RequireAudit] off and changes nothing else.
//
// Nodes must propose such a command regardless of the state of their audit sinks. Otherwise a
// cluster in which no node has a working sink could never turn the setting off.
func OnlyEndsRequireAudit(v *View, body Body) bool {
	if !v.RequiresAudit() {
		return false
	}

	var encodedReq []byte // remains nil, and fails to parse, for any other command
	switch b := body.(type) {
	case *CeremonyOpen:
		encodedReq = b.Open
	case *CeremonyApprove:
		if c, ok := v.Ceremony(b.Ceremony); ok {
			encodedReq = c.Open
		}
	}
	req, err := parseCeremonyRequest(encodedReq)
	if err != nil || req.Proposal == nil {
		return false
	}

	// The proposal must equal the current operators and policy, apart from this one setting.
	wantPolicy := v.clusterRow.Policy
	wantPolicy.RequireAudit = false
	return !req.Proposal.Changes(v.clusterRow.Operators, wantPolicy)
}
