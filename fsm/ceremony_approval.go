package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/marker"
)

// This file counts the approvals that a ceremony needs. They can be required from two groups:
//
//   - The operators, of whom [OperatorSet.Approvals] must approve.
//   - The approvers that a key's approval rule names, if the ceremony is about that key. They may be
//     operators or clients, and [KeyRule.Approvals] of them must approve.
//
// A ceremony needs either group or both, unless it is approved when it is opened (see [View.Needed]).
// The approval of someone who is in both groups counts for both.
//
// In the functions below, set is the operator set, and rule is the approval rule that the request
// refers to, or nil. The type [Operator] is just a name and a public key, so it also represents an
// approver who is a client.

// Requester returns the fingerprint of whoever requested the ceremony, or zero if r names nobody.
//
// A request for a key operation, a key export, a key import or a permit names the only caller who may
// use the approval, and that caller is the requester. In other kinds, the member that opened the
// ceremony can name an operator in r.Purpose, as in "asked for by alice". A remark in parentheses may
// follow the name, and is ignored.
func (r *CeremonyRequest) Requester(set OperatorSet) dkek.Fingerprint {
	withoutRemark := *r
	withoutRemark.Purpose = RequesterPurpose(marker.ParseRequester(r.Purpose))
	return withoutRemark.strictRequester(set)
}

// strictRequester is like [CeremonyRequest.Requester], except that a purpose with a remark names
// nobody. That is how existing log entries were applied, and replaying them must produce the same
// results. Decisions about approvals must therefore use this variant.
func (r *CeremonyRequest) strictRequester(set OperatorSet) dkek.Fingerprint {
	if requester, ok := r.boundRequester(); ok {
		return requester
	}
	if operator, ok := set.findByPurpose(r.Purpose); ok {
		return operator.Fingerprint()
	}
	return dkek.Fingerprint{}
}

// NeedsOperators reports whether the operators must approve r. If not, the approvers that rule names
// decide alone.
//
// The operators must approve if no rule requires approvals, and always in some kinds of ceremony, such
// as a key export. In the remaining cases, it depends on whom the rule names:
//
//   - If it names only operators, they decide alone.
//   - If it names any clients, its approvers decide alone about cryptographic operations. To enable or
//     delete the key, or to replace its rule, they also need the operators.
func (r *CeremonyRequest) NeedsOperators(rule *RuleRecord) bool {
	if !rule.RequiresApproval() || r.Kind.spec().alwaysNeedsOperators {
		return true
	}
	// r either replaces the rule (r.Use is nil), or requests the action in r.Use.
	managesKey := r.Use == nil || r.Use.Action.Verb() == Manage
	return len(rule.Rule.Clients) > 0 && managesKey
}

// filterExcludedRequester returns approvers without the requester if the rule forbids approving one's
// own request, and otherwise returns approvers unchanged. It modifies the slice in place.
func (r *CeremonyRequest) filterExcludedRequester(set OperatorSet, rule KeyRule, approvers []Operator) []Operator {
	if !rule.ExcludesAsker {
		return approvers
	}
	requester := r.strictRequester(set)
	return slices.DeleteFunc(approvers, func(a Operator) bool { return a.Fingerprint() == requester })
}

// An approvalGap describes the approvals that are still required from one group. The zero value
// requires none.
type approvalGap struct {
	missing    int        // how many more approvals are required
	candidates []Operator // those in the group who have not approved
}

// newApprovalGap returns the gap between approvals and the number required from group.
func newApprovalGap(required int, group []Operator, approvals []Approval) approvalGap {
	candidates := slices.DeleteFunc(slices.Clone(group), func(o Operator) bool {
		return hasSigner(approvals, o.Fingerprint())
	})
	approved := len(group) - len(candidates)
	return approvalGap{missing: max(0, required-approved), candidates: candidates}
}

// needsApprovalFrom reports whether an approval by signer would narrow the gap.
func (g approvalGap) needsApprovalFrom(signer dkek.Fingerprint) bool {
	return g.missing > 0 && containsFingerprint(g.candidates, signer)
}

// hasSigner reports whether approvals has an entry for signer. It does not verify the signature.
func hasSigner(approvals []Approval, signer dkek.Fingerprint) bool {
	return slices.ContainsFunc(approvals, func(a Approval) bool { return a.Operator == signer })
}

// approvalGaps returns the approvals that r still requires from the operators and from the rule's
// approvers. It verifies no signatures. It also reads no state, so a client that the rule names counts
// even if it has since been removed.
func (r *CeremonyRequest) approvalGaps(
	set OperatorSet, rule *RuleRecord, approvals []Approval,
) (operatorGap, approverGap approvalGap) {
	if r.NeedsOperators(rule) {
		operatorGap = newApprovalGap(set.Approvals, set.Operators, approvals)
	}
	if rule.RequiresApproval() {
		keyRule := rule.Rule
		// Among returns those of the rule's operators who are still in set.
		approvers := append(keyRule.Among(set), keyRule.Clients...)
		approvers = r.filterExcludedRequester(set, keyRule, approvers)
		approverGap = newApprovalGap(keyRule.Approvals, approvers, approvals)
	}
	return operatorGap, approverGap
}

// countMissingApprovals returns the minimum number of further approvals that r needs. A result of 0
// means that r is approved, provided that the signatures in approvals are valid.
func (r *CeremonyRequest) countMissingApprovals(set OperatorSet, rule *RuleRecord, approvals []Approval) int {
	operatorGap, approverGap := r.approvalGaps(set, rule, approvals)

	// overlap is the number of further approvals that can count for both groups. If all of the rule's
	// approvers are operators, each of their approvals does.
	overlap := min(operatorGap.missing, approverGap.missing)
	if overlap > 0 && rule.Rule.minVersion() >= approversSince {
		// Only a rule that names clients or excludes the requester requires command version approversSince.
		// Under such a rule there may be too few candidates who are in both groups, so count them.
		inBoth := 0
		for _, candidate := range approverGap.candidates {
			if candidate.keyIsIn(operatorGap.candidates) {
				inBoth++
			}
		}
		overlap = min(overlap, inBoth)
	}
	return operatorGap.missing + approverGap.missing - overlap
}

// Needed returns the total number of approvals that c needs, including those that it already has.
// It assumes that the remaining ones come, as far as possible, from signers who are in both groups.
// req is the request of c, and set is the operator set that req refers to.
func (v *View) Needed(c *Ceremony, req *CeremonyRequest, set OperatorSet) int {
	rule := v.RuleOf(req)
	switch {
	case c.Cited, req.Import != nil && req.Import.Alone:
		// The ceremony inherited its approval (Cited), or is a key import that needs none (Alone).
		return 0
	case !rule.RequiresApproval():
		return set.Approvals
	case req.NeedsOperators(rule): // both groups must approve
		return max(set.Approvals, len(c.Approvals)+req.countMissingApprovals(set, rule, c.Approvals))
	}
	return rule.Rule.Approvals
}

// Awaits reports whether c is still missing an approval that signer can provide. It does not check
// whether c has expired.
func (v *View) Awaits(c *Ceremony, signer dkek.Fingerprint) bool {
	if c.Outcome != OutcomeOpen || c.Approved != 0 || c.deniedBy(signer) {
		return false // c is closed or already approved, or signer has denied it
	}
	cluster, ok := v.Cluster()
	req, err := parseCeremonyRequest(c.Open)
	if !ok || err != nil {
		return false
	}
	operatorGap, approverGap := req.approvalGaps(cluster.Operators, v.RuleOf(req), c.Approvals)

	// The rule may name a client that has since expired or been removed.
	canSign := v.isActiveApprover(signer, v.Time()) || containsFingerprint(cluster.Operators.Operators, signer)
	return operatorGap.needsApprovalFrom(signer) || (approverGap.needsApprovalFrom(signer) && canSign)
}
