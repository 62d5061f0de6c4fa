package fsm

import (
	"fmt"
	"slices"
	"strings"
)

// checkRequestAgainstRule refuses an Open about a key that does not name the key's newest rule, or that
// cannot get the approvals which that rule demands.
func (t *txn) checkRequestAgainstRule(o *CeremonyRequest) *Error {
	name := o.KeyName()
	if name == "" {
		return nil
	}
	rule := t.Rule(name)
	if !o.refersToRule(rule) {
		return refuse(Conflict, "key %.128s has another rule than the Open names", name)
	}
	if !rule.RequiresApproval() {
		return nil
	}
	set, r := t.cluster().Operators, rule.Rule
	switch present := t.ApproversAt(r, set, t.now); {
	case len(present) < r.Approvals && len(t.ApproversAt(r, set, 0)) >= r.Approvals:
		return refuse(WrongState, "approvers of the key have ended (nodectl client set --valid-for): it needs %s", r)
	case len(present) < r.Approvals && len(r.Clients) > 0:
		return refuse(WrongState, "too few approvers of the key are left (nodectl client add or operator add takes them back): it needs %s", r)
	case len(present) < r.Approvals:
		return refuse(WrongState, "too few approvers of the key are still operators (nodectl operator add takes them back): it needs %s", r)
	case len(o.filterExcludedRequester(set, r, present)) < r.Approvals:
		return refuse(WrongState, "too few others can approve, so somebody who is no approver of the key has to ask: it needs %s", r)
	}
	return nil
}

func (t *txn) checkKeyRuleRequest(o *CeremonyRequest, _ *Ceremony) *Error {
	if err := validateKeyName(t.clusterVersion(), o.Change.Name); err != nil {
		return err
	}
	if err := o.Change.Rule.validate(t.cluster().Operators); err != nil {
		return err
	}
	for _, approver := range o.Change.Rule.Clients {
		if c, ok := t.Client(approver.Fingerprint()); !ok || c.Role != RoleApprover || c.Name != approver.Name {
			return refuse(NotAllowed, "%s is no client with the role %s", approver.Name, RoleApprover)
		}
		if err := t.checkClientNotExpired(approver.Fingerprint()); err != nil {
			return err
		}
	}
	if o.Change.Rule.Approvals == 0 && !t.Rule(o.Change.Name).RequiresApproval() {
		return refuse(NotFound, "key %s has no rule", o.Change.Name)
	}
	if err := t.ruleChangeQuota().checkCapacity(); err != nil {
		return err
	}
	return o.Change.checkCaseConflict(&t.View)
}

// checkApproverEligible refuses an operator whose approval does not count for a ceremony.
func (t *txn) checkApproverEligible(o *CeremonyRequest, operator Operator) *Error {
	switch rule := t.RuleOf(o); {
	case o.NeedsOperators(rule):
	case !operator.keyIsIn(rule.Rule.Named()):
		return refuse(NotAllowed, "%s is no approver of key %s, which needs %s", operator.Name, rule.Name, rule.Rule)
	case rule.Rule.ExcludesAsker && o.strictRequester(t.cluster().Operators) == operator.Fingerprint():
		return refuse(NotAllowed, "%s cannot approve their own request: key %s needs %s", operator.Name, rule.Name, rule.Rule)
	}
	return nil
}

// String says how many must approve, and who may: "2 of alice, bob, carol".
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

// applyRuleChange puts an approved rule in force, and ends its ceremony.
func (t *txn) applyRuleChange(o *CeremonyRequest, c *Ceremony) *Error {
	if err := o.Change.checkCaseConflict(&t.View); err != nil {
		return err
	}
	t.closeCeremony(c, OutcomeSuccess, "")
	return t.verifyAndAppendRule(t.cluster().Operators, o.Change.Name, c.Open, c.Approvals)
}

// verifyAndAppendRule adds a link to the chain of a key's rules. It voids the ceremonies about that key.
func (t *txn) verifyAndAppendRule(set OperatorSet, name string, open []byte, approvals []Approval) *Error {
	next, err := verifyRuleChange(set, t.Rule(name), open, approvals)
	if err != nil {
		return err
	}
	t.putRow(next)
	t.audit("key rule", name, next.Rule.String(), t.ceremonyAttrs(open).with("approved_by", t.formatSigners(approvals)...))
	for _, c := range t.listOpenCeremonies() {
		if o, err := parseCeremonyRequest(c.Open); err == nil && o.KeyName() == name {
			t.closeCeremony(c, OutcomeVoid, "the rule of the key was changed")
		}
	}
	return nil
}

// RuleRestore puts back a rule that was in force in an earlier incarnation, and that the state
// lacks because it was restored from an older backup. Since version 6.
type RuleRestore struct {
	Open      []byte     `cbor:"1,keyasint"`
	Approvals []Approval `cbor:"2,keyasint"`
}

func (*RuleRestore) Kind() Kind { return KindRuleRestore }

func (b *RuleRestore) apply(t *txn) (Value, *Error) {
	if err := t.requireMember(); err != nil {
		return Value{}, err
	}
	o, err := parseCeremonyRequestAt(t.clusterVersion(), b.Open)
	if err != nil {
		return Value{}, err
	}
	if o.Incarnation == 0 || o.Incarnation >= t.cluster().Incarnation {
		return Value{}, refuse(NotAllowed, "only a rule of an earlier incarnation is put back: others come into force by their ceremony")
	}
	if err := t.ruleChangeQuota().checkCapacity(); err != nil {
		return Value{}, err
	}
	govern, ok := getRow[*OperatorSetRecord](&t.View, TableGoverns, uint64Key(o.Govern.Number))
	if !ok {
		return Value{}, refuse(NotFound, "there is no operator set %d", o.Govern.Number)
	}
	most := MaxOperators
	if before := t.Rule(o.KeyName()); before != nil {
		most += len(before.Rule.Clients)
	}
	if len(b.Approvals) > most {
		return Value{}, refuse(BadRequest, "%d approvals at most", most)
	}
	return Value{}, t.verifyAndAppendRule(govern.Set, o.KeyName(), b.Open, t.stripUnsupportedSignatures(b.Approvals))
}
