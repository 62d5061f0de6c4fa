package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/marker"
)

// Asker returns the key of the one who asked for a ceremony, or zero if the Open names nobody. For a
// use, an export, an import or a change that is the only caller who can do it. For others it is the operator of set
// whom the opener names in the purpose.
func (o *Open) Asker(set OperatorSet) dkek.Fingerprint {
	plain := *o
	plain.Purpose = AskedForBy(marker.Requester(o.Purpose))
	return plain.excludedAsker(set)
}

// excludedAsker is the Asker whom a rule can exclude. Commands must use this one: see [OperatorSet.namedBy].
func (o *Open) excludedAsker(set OperatorSet) dkek.Fingerprint {
	if by, ok := o.requester(); ok {
		return by
	}
	if operator, ok := set.namedBy(o.Purpose); ok {
		return operator.Fingerprint()
	}
	return dkek.Fingerprint{}
}

// NeedsOperators reports whether k operators must approve. Otherwise the key's rule alone decides. A
// rule that names clients decides alone only about uses of the key.
func (o *Open) NeedsOperators(rule *RuleRecord) bool {
	if !rule.Demands() || o.Kind.row().alwaysOperators {
		return true
	}
	return len(rule.Rule.Clients) > 0 && (o.Use == nil || o.Use.Action.Verb() == Manage)
}

// withoutAsker returns those of a rule's approvers whose approval counts for an Open.
func (o *Open) withoutAsker(set OperatorSet, rule KeyRule, approvers []Operator) []Operator {
	if !rule.ExcludesAsker {
		return approvers
	}
	asker := o.excludedAsker(set)
	return slices.DeleteFunc(approvers, func(a Operator) bool { return a.Fingerprint() == asker })
}

// A quorum is how many more approvals have to come from some people, who have not approved yet.
type quorum struct {
	lacks int
	from  []Operator
}

func quorumOf(needed int, of []Operator, approvals []Approval) quorum {
	from := slices.DeleteFunc(slices.Clone(of), func(o Operator) bool { return signedBy(approvals, o.Fingerprint()) })
	return quorum{max(0, needed-(len(of)-len(from))), from}
}

func (q quorum) awaits(f dkek.Fingerprint) bool { return q.lacks > 0 && listed(q.from, f) }

func signedBy(approvals []Approval, f dkek.Fingerprint) bool {
	return slices.ContainsFunc(approvals, func(a Approval) bool { return a.Operator == f })
}

// quorums returns what an Open lacks from the operators, and from the approvers of its rule. It checks
// no signature, and reads no state: a client that the rule names counts.
func (o *Open) quorums(set OperatorSet, rule *RuleRecord, approvals []Approval) (operators, approvers quorum) {
	if o.NeedsOperators(rule) {
		operators = quorumOf(set.Approvals, set.Operators, approvals)
	}
	if rule.Demands() {
		r := rule.Rule
		approvers = quorumOf(r.Approvals, o.withoutAsker(set, r, append(r.Among(set), r.Clients...)), approvals)
	}
	return operators, approvers
}

// missing returns how many more approvals an Open needs at least.
func (o *Open) missing(set OperatorSet, rule *RuleRecord, approvals []Approval) int {
	operators, approvers := o.quorums(set, rule, approvals)
	both := min(operators.lacks, approvers.lacks) // so many approvals can count for both
	if both > 0 && rule.Rule.since() >= ApproversSince {
		both = min(both, len(slices.DeleteFunc(approvers.from, func(a Operator) bool { return !a.in(operators.from) })))
	}
	return operators.lacks + approvers.lacks - both
}

// Needed returns how many approvals a ceremony needs in all, if those that are missing come from
// people whose approval counts. set is the operator set that the ceremony names.
func (v *View) Needed(c *Ceremony, o *Open, set OperatorSet) int {
	rule := v.RuleOf(o)
	switch {
	case c.Cited, o.Import != nil && o.Import.Alone:
		return 0
	case !rule.Demands():
		return set.Approvals
	case o.NeedsOperators(rule):
		return max(set.Approvals, len(c.Approvals)+o.missing(set, rule, c.Approvals))
	}
	return rule.Rule.Approvals
}

// Awaits reports whether a ceremony lacks an approval that this key can give. It ignores the expiry.
func (v *View) Awaits(c *Ceremony, f dkek.Fingerprint) bool {
	if c.Outcome != OutcomeOpen || c.Approved != 0 || c.deniedBy(f) {
		return false
	}
	cluster, ok := v.Cluster()
	o, err := parseOpen(c.Open)
	if !ok || err != nil {
		return false
	}
	operators, approvers := o.quorums(cluster.Operators, v.RuleOf(o), c.Approvals)
	present := v.isApprover(f, v.Time()) || listed(cluster.Operators.Operators, f)
	return operators.awaits(f) || approvers.awaits(f) && present
}
