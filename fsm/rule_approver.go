package fsm

import (
	"cmp"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// ApproversSince is the command version that introduced clients of [RoleApprover], and rules that
// exclude the one who asks.
const ApproversSince = 8

// minVersion returns the first command version that allows a rule.
func (r KeyRule) minVersion() uint64 {
	if len(r.Clients) > 0 || r.ExcludesAsker {
		return ApproversSince
	}
	return rulesSince
}

// Named returns all approvers of a rule: the operators, and then the clients.
func (r KeyRule) Named() []Operator { return slices.Concat(r.Approvers, r.Clients) }

// Names reports whether a rule names a client's key. r may be nil.
func (r *RuleRecord) Names(client dkek.Fingerprint) bool {
	return r != nil && containsFingerprint(r.Rule.Clients, client)
}

func containsFingerprint(list []Operator, f dkek.Fingerprint) bool {
	return slices.ContainsFunc(list, func(o Operator) bool { return o.Fingerprint() == f })
}

// Approvers returns the approvers of a rule who can still approve: operators of a set, and clients
// that have not ended or been removed. A client that has become an operator goes on counting.
func (v *View) Approvers(rule KeyRule, set OperatorSet) []Operator {
	return v.ApproversAt(rule, set, v.Time())
}

// ApproversAt is [View.Approvers] at another time than the log's.
func (v *View) ApproversAt(rule KeyRule, set OperatorSet, now int64) []Operator {
	present := rule.Among(set)
	for _, approver := range rule.Clients {
		if v.isActiveApprover(approver.Fingerprint(), now) || approver.keyIsIn(set.Operators) {
			present = append(present, approver)
		}
	}
	return present
}

func (v *View) isActiveApprover(f dkek.Fingerprint, now int64) bool {
	c, ok := v.Client(f)
	return ok && c.Role == RoleApprover && !c.Expired(now)
}

// Spare returns how many of its present approvers a rule can lose so that some operator can still get
// its approvals, as for a change of the rule. It is negative if no operator can now.
func (r KeyRule) Spare(present []Operator, set OperatorSet) int {
	spare := len(present) - r.Approvals
	if r.ExcludesAsker && !slices.ContainsFunc(set.Operators, func(o Operator) bool { return !o.keyIsIn(present) }) {
		spare-- // whichever operator asks is one of them
	}
	return spare
}

// validateClients checks the approvers that are no operators, as far as that needs no state.
func (r KeyRule) validateClients(set OperatorSet) *Error {
	if len(r.Named()) > MaxOperators {
		return refuse(BadRequest, "%d approvers at most", MaxOperators)
	}
	for _, client := range r.Clients {
		if client.keyIsIn(set.Operators) || slices.ContainsFunc(r.Approvers, func(o Operator) bool { return o.Name == client.Name }) {
			return refuse(BadRequest, "approver %.63q has the key or the name of an operator", client.Name)
		}
	}
	return OperatorSet{Approvals: 1, Operators: r.Clients}.validate()
}

// minVersion returns the first command version that allows the fields which are set.
func (b *ClientAdd) minVersion() uint64 {
	if b.Login.HasOptions() {
		return LoginOptionsSince
	} else if b.Auth != AuthKey || b.Login != nil || b.Ends != 0 || b.ValidFor != 0 {
		return ClientAuthSince
	} else if len(b.Limits) > 0 {
		return InlineLimitsSince
	} else if len(b.Public) > 0 {
		return ApproversSince
	}
	return 1
}

// validateApprover checks a client that has a public key. Rules name that key, so it must be able to sign.
func (b *ClientAdd) validateApprover() *Error {
	if b.Role != RoleApprover || len(b.Prefixes) > 0 || b.Verbs != 0 {
		return refuse(BadRequest, "only an approver has a public key, and it has no prefixes and no verbs")
	}
	f, err := validateIdentityKey(b.Public)
	if err == nil && f != b.Fingerprint {
		return refuse(BadRequest, "the approver's key and fingerprint differ")
	}
	return err
}

// voidApproverCeremonies voids the open ceremonies that a removed approver has approved, or would be named by.
func (t *txn) voidApproverCeremonies(approver *Client) {
	if approver.Role != RoleApprover {
		return
	}
	for _, c := range t.listOpenCeremonies() {
		o, err := parseCeremonyRequest(c.Open)
		if hasSigner(c.Approvals, approver.Fingerprint) || err == nil && o.Change != nil && containsFingerprint(o.Change.Rule.Clients, approver.Fingerprint) {
			t.closeCeremony(c, OutcomeVoid, "approver "+approver.Name+" was removed")
		}
	}
}

// Signer returns whom a key belongs to in a ceremony: an operator of the set that it names, or a
// client that its rule names. That client may have been removed since.
func (v *View) Signer(o *CeremonyRequest, set OperatorSet, f dkek.Fingerprint) (Operator, bool) {
	return withRuleClients(set, v.RuleOf(o)).Find(f)
}

// withRuleClients returns all whose signatures may be in a ceremony under a rule.
func withRuleClients(set OperatorSet, rule *RuleRecord) OperatorSet {
	if rule != nil {
		set.Operators = slices.Concat(set.Operators, rule.Rule.Clients)
	}
	return set
}

// requireSigner returns the operator or approver who signs for or against an open ceremony.
func (t *txn) requireSigner(c *Ceremony, f dkek.Fingerprint) (Operator, *Error) {
	set := t.cluster().Operators
	if operator, ok := set.Find(f); ok {
		return operator, nil
	}
	if o, err := parseCeremonyRequest(c.Open); err == nil && t.isActiveApprover(f, t.now) {
		if approver, ok := t.Signer(o, set, f); ok {
			return approver, nil
		}
	}
	return Operator{}, cmp.Or(t.checkClientNotExpired(f), refuse(NotAllowed, "%v is no operator", f))
}
