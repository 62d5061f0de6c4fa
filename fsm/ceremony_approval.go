package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/marker"
)

// Requester returns the key of the one who asked for a ceremony, or zero if the Open names nobody. For a
// use, an export, an import or a change that is the only caller who can do it. For others it is the operator of set
// whom the opener names in the purpose.
func (o *CeremonyRequest) Requester(set OperatorSet) dkek.Fingerprint {
	plain := *o
	plain.Purpose = RequesterPurpose(marker.Requester(o.Purpose))
	return plain.strictRequester(set)
}

// strictRequester is the Asker whom a rule can exclude. Commands must use this one: see [OperatorSet.findByPurpose].
func (o *CeremonyRequest) strictRequester(set OperatorSet) dkek.Fingerprint {
	if by, ok := o.boundRequester(); ok {
		return by
	}
	if operator, ok := set.findByPurpose(o.Purpose); ok {
		return operator.Fingerprint()
	}
	return dkek.Fingerprint{}
}

// NeedsOperators reports whether k operators must approve. Otherwise the key's rule alone decides. A
// rule that names clients decides alone only about uses of the key.
func (o *CeremonyRequest) NeedsOperators(rule *RuleRecord) bool {
	if !rule.RequiresApproval() || o.Kind.spec().alwaysNeedsOperators {
		return true
	}
	return len(rule.Rule.Clients) > 0 && (o.Use == nil || o.Use.Action.Verb() == Manage)
}

// filterExcludedRequester returns those of a rule's approvers whose approval counts for an Open.
func (o *CeremonyRequest) filterExcludedRequester(set OperatorSet, rule KeyRule, approvers []Operator) []Operator {
	if !rule.ExcludesAsker {
		return approvers
	}
	asker := o.strictRequester(set)
	return slices.DeleteFunc(approvers, func(a Operator) bool { return a.Fingerprint() == asker })
}

// A quorum is how many more approvals have to come from some people, who have not approved yet.
type approvalGap struct {
	missing    int
	candidates []Operator
}

func newApprovalGap(needed int, of []Operator, approvals []Approval) approvalGap {
	from := slices.DeleteFunc(slices.Clone(of), func(o Operator) bool { return hasSigner(approvals, o.Fingerprint()) })
	return approvalGap{max(0, needed-(len(of)-len(from))), from}
}

func (q approvalGap) needsApprovalFrom(f dkek.Fingerprint) bool {
	return q.missing > 0 && containsFingerprint(q.candidates, f)
}

func hasSigner(approvals []Approval, f dkek.Fingerprint) bool {
	return slices.ContainsFunc(approvals, func(a Approval) bool { return a.Operator == f })
}

// approvalGaps returns what an Open lacks from the operators, and from the approvers of its rule. It checks
// no signature, and reads no state: a client that the rule names counts.
func (o *CeremonyRequest) approvalGaps(set OperatorSet, rule *RuleRecord, approvals []Approval) (operators, approvers approvalGap) {
	if o.NeedsOperators(rule) {
		operators = newApprovalGap(set.Approvals, set.Operators, approvals)
	}
	if rule.RequiresApproval() {
		r := rule.Rule
		approvers = newApprovalGap(r.Approvals, o.filterExcludedRequester(set, r, append(r.Among(set), r.Clients...)), approvals)
	}
	return operators, approvers
}

// countMissingApprovals returns how many more approvals an Open needs at least.
func (o *CeremonyRequest) countMissingApprovals(set OperatorSet, rule *RuleRecord, approvals []Approval) int {
	operators, approvers := o.approvalGaps(set, rule, approvals)
	both := min(operators.missing, approvers.missing) // so many approvals can count for both
	if both > 0 && rule.Rule.minVersion() >= ApproversSince {
		both = min(both, len(slices.DeleteFunc(approvers.candidates, func(a Operator) bool { return !a.keyIsIn(operators.candidates) })))
	}
	return operators.missing + approvers.missing - both
}

// Needed returns how many approvals a ceremony needs in all, if those that are missing come from
// people whose approval counts. set is the operator set that the ceremony names.
func (v *View) Needed(c *Ceremony, o *CeremonyRequest, set OperatorSet) int {
	rule := v.RuleOf(o)
	switch {
	case c.Cited, o.Import != nil && o.Import.Alone:
		return 0
	case !rule.RequiresApproval():
		return set.Approvals
	case o.NeedsOperators(rule):
		return max(set.Approvals, len(c.Approvals)+o.countMissingApprovals(set, rule, c.Approvals))
	}
	return rule.Rule.Approvals
}

// Awaits reports whether a ceremony lacks an approval that this key can give. It ignores the expiry.
func (v *View) Awaits(c *Ceremony, f dkek.Fingerprint) bool {
	if c.Outcome != OutcomeOpen || c.Approved != 0 || c.deniedBy(f) {
		return false
	}
	cluster, ok := v.Cluster()
	o, err := parseCeremonyRequest(c.Open)
	if !ok || err != nil {
		return false
	}
	operators, approvers := o.approvalGaps(cluster.Operators, v.RuleOf(o), c.Approvals)
	present := v.isActiveApprover(f, v.Time()) || containsFingerprint(cluster.Operators.Operators, f)
	return operators.needsApprovalFrom(f) || approvers.needsApprovalFrom(f) && present
}
