package fsm

import (
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/cause"
)

// This file checks ceremonies against the approval rule of their key ([KeyRule]), and changes that
// rule. The rules of a key form an append-only chain of [RuleRecord] values. A rule is appended when a
// ceremony of kind [CeremonyKeyRule] gets its last approval, or by a [RuleRestore] command.
//
// A rule's approvers are operators, or clients with the role [RoleApprover]. The rule continues to name
// an approver who has been removed or has expired. The remaining approvers are called active.

// checkRequestAgainstRule checks a ceremony request about a key before the ceremony is opened. The
// request must refer to the key's newest rule, and enough of that rule's approvers must be active.
// Requests that are not about a key always pass.
func (t *txn) checkRequestAgainstRule(request *CeremonyRequest) *Error {
	keyName := request.KeyName()
	if keyName == "" {
		return nil
	}
	record := t.Rule(keyName)
	if !request.refersToRule(record) {
		return refuse(Conflict,
			"the ceremony request does not match the current approval rule of key %.128s: "+
				"the rule may have changed, so repeat the request", keyName)
	}
	if !record.RequiresApproval() {
		return nil
	}

	set := t.cluster().Operators
	rule := record.Rule
	active := t.ApproversAt(rule, set, t.now)
	if len(active) < rule.Approvals {
		return t.tooFewApproversError(rule, set)
	}
	// A rule can specify that the requester's own approval does not count.
	eligible := request.filterExcludedRequester(set, rule, active)
	if len(eligible) < rule.Approvals {
		return refuse(WrongState, "too few approvers remain besides the requester, "+
			"so the request must come from someone who is not an approver: the key needs %s", rule)
	}
	return nil
}

// tooFewApproversError returns the error for a rule that has fewer active approvers than it requires.
// The remedy in the message depends on whether the approvers have expired or were removed.
func (t *txn) tooFewApproversError(rule KeyRule, set OperatorSet) *Error {
	const beforeAnyExpiry = 0 // a log time
	includingExpired := t.ApproversAt(rule, set, beforeAnyExpiry)
	switch {
	case len(includingExpired) >= rule.Approvals:
		return refuse(WrongState, "too many of the key's approvers have expired: the key needs %s", rule).
			WithCause(cause.ApproversExpired)
	case len(rule.Clients) > 0:
		return refuse(WrongState, "too few approvers of the key are left: the key needs %s", rule).
			WithCause(cause.ApproversRemoved)
	}
	return refuse(WrongState, "too few approvers of the key are still operators: the key needs %s", rule).
		WithCause(cause.ApproversRemoved)
}

// checkKeyRuleRequest checks whether a ceremony of kind [CeremonyKeyRule] may be opened. The proposed
// rule must be valid, and each client that it names must be an approver that has not expired.
func (t *txn) checkKeyRuleRequest(request *CeremonyRequest, _ *Ceremony) *Error {
	if err := validateKeyName(t.clusterVersion(), request.Change.Name); err != nil {
		return err
	}
	if err := request.Change.Rule.validate(t.cluster().Operators); err != nil {
		return err
	}
	for _, approver := range request.Change.Rule.Clients {
		client, ok := t.Client(approver.Fingerprint())
		if !ok || client.Role != RoleApprover || client.Name != approver.Name {
			return refuse(NotAllowed, "%s is not a client with the role %s", approver.Name, RoleApprover)
		}
		if err := t.checkClientNotExpired(approver.Fingerprint()); err != nil {
			return err
		}
	}

	// Proposing a rule with no approvals removes the current rule, so there must be one.
	if request.Change.Rule.Approvals == 0 && !t.Rule(request.Change.Name).RequiresApproval() {
		return refuse(NotFound, "key %s has no approval rule", request.Change.Name)
	}
	if err := t.ruleChangeQuota().checkCapacity(); err != nil {
		return err
	}
	// The name must not differ only in case from one that is already in use.
	return request.Change.checkCaseConflict(&t.View)
}

// checkApproverEligible returns an error if an approval by signer would not count. Some requests need
// only the approvals that the key's rule specifies. For those, the signer must be one of the rule's
// approvers, and must not be the requester if the rule excludes the requester. Requests that need the
// operators' approval always pass.
//
// The caller must already have checked that signer is an operator or one of the rule's clients.
func (t *txn) checkApproverEligible(request *CeremonyRequest, signer Operator) *Error {
	record := t.RuleOf(request)
	if request.NeedsOperators(record) {
		return nil // operators count even if the rule does not name them
	}
	approvers := record.Rule.Named()
	if !signer.keyIsIn(approvers) {
		return refuse(NotAllowed, "%s is not an approver of key %s, which needs %s",
			signer.Name, record.Name, record.Rule)
	}
	// strictRequester returns the fingerprint of whoever made the request, or zero if that is unknown.
	if record.Rule.ExcludesAsker && request.strictRequester(t.cluster().Operators) == signer.Fingerprint() {
		return refuse(NotAllowed, "%s cannot approve their own request: key %s needs %s",
			signer.Name, record.Name, record.Rule)
	}
	return nil
}

// String describes how many approvals the rule requires and from whom, as in "2 of alice, bob, carol".
// The text is stored in audit records, which are part of the replicated state, so it must not change.
func (r KeyRule) String() string {
	if r.Approvals == 0 {
		return "no approvals"
	}
	var names []string
	for _, approver := range r.Named() {
		names = append(names, approver.Name)
	}
	slices.Sort(names)
	text := fmt.Sprintf("%d of %s", r.Approvals, strings.Join(names, ", "))
	if r.ExcludesAsker {
		text += " (not the one who asks)"
	}
	return text
}

// applyRuleChange completes a ceremony of kind [CeremonyKeyRule] that has received its last approval.
// It closes the ceremony and makes the proposed rule current.
func (t *txn) applyRuleChange(request *CeremonyRequest, ceremony *Ceremony) *Error {
	// A key whose name differs only in case may have been created since the ceremony was opened.
	if err := request.Change.checkCaseConflict(&t.View); err != nil {
		return err
	}
	// Close the ceremony first, or verifyAndAppendRule would void it along with the others.
	t.closeCeremony(ceremony, OutcomeSuccess, "")
	return t.verifyAndAppendRule(t.cluster().Operators, request.Change.Name, ceremony.Open, ceremony.Approvals)
}

// verifyAndAppendRule verifies a signed request to change the rule of the named key, and appends the
// new rule to the key's chain. It voids the open ceremonies about that key, because they refer to
// the previous rule.
func (t *txn) verifyAndAppendRule(set OperatorSet, keyName string, rawRequest []byte, approvals []Approval) *Error {
	record, err := verifyRuleChange(set, t.Rule(keyName), rawRequest, approvals)
	if err != nil {
		return err
	}
	t.putRow(record)
	t.audit("key rule", keyName, record.Rule.String(),
		t.ceremonyAttrs(rawRequest).with("approved_by", t.formatSigners(approvals)...))

	for _, ceremony := range t.listOpenCeremonies() {
		if other, err := parseCeremonyRequest(ceremony.Open); err == nil && other.KeyName() == keyName {
			t.closeCeremony(ceremony, OutcomeVoid, "the rule of the key was changed")
		}
	}
	return nil
}

// RuleRestore is the command that reinstates a rule which was lost when the cluster was restored from
// an older backup. A member that has pinned the rule on its own disk proposes the command, with the
// original request and signatures. The request must be from an earlier incarnation of the cluster.
// The command requires command version 6.
type RuleRestore struct {
	Open      []byte     `cbor:"1,keyasint"` // the encoded [CeremonyRequest] that set the rule
	Approvals []Approval `cbor:"2,keyasint"` // the signatures over Open
}

// Kind implements [Body].
func (*RuleRestore) Kind() Kind { return KindRuleRestore }

func (b *RuleRestore) apply(t *txn) (Value, *Error) {
	if err := t.requireMember(); err != nil {
		return Value{}, err
	}
	request, err := parseCeremonyRequestAt(t.clusterVersion(), b.Open)
	if err != nil {
		return Value{}, err
	}
	// A rule from the current incarnation cannot have been lost in a restore.
	if request.Incarnation == 0 || request.Incarnation >= t.cluster().Incarnation {
		return Value{}, refuse(NotAllowed,
			"malformed request: only an approval rule from before a recovery or restore can be reinstated: "+
				"other rules take effect through their ceremony")
	}
	if err := t.ruleChangeQuota().checkCapacity(); err != nil {
		return Value{}, err
	}

	// The signatures are verified against the operator set that the request refers to (its Govern
	// field), which need not be the current one.
	operators, ok := getRow[*OperatorSetRecord](&t.View, TableGoverns, uint64Key(request.Govern.Number))
	if !ok {
		return Value{}, refuse(NotFound, "cannot reinstate the approval rule: "+
			"it was approved under operator set %d, which the cluster does not know", request.Govern.Number)
	}

	// Only the operators and the clients of the preceding rule can have signed.
	maxApprovals := MaxOperators
	if previous := t.Rule(request.KeyName()); previous != nil {
		maxApprovals += len(previous.Rule.Clients)
	}
	if len(b.Approvals) > maxApprovals {
		return Value{}, refuse(BadRequest,
			"malformed request: cannot reinstate the approval rule: the request has more than %d approvals",
			maxApprovals)
	}
	// A form of signature that the cluster's command version does not support yet must fail to verify.
	approvals := t.stripUnsupportedSignatures(b.Approvals)
	return Value{}, t.verifyAndAppendRule(operators.Set, request.KeyName(), b.Open, approvals)
}
