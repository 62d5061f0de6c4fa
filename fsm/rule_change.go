package fsm

import (
	"fmt"
	"slices"
	"strings"
)

// underItsRule refuses an Open about a key that does not name the key's newest rule, or that
// cannot get the approvals which that rule demands.
func (t *txn) underItsRule(o *Open) *Error {
	name := o.KeyName()
	if name == "" {
		return nil
	}
	rule := t.Rule(name)
	if !o.names(rule) {
		return refuse(Conflict, "key %.128s has another rule than the Open names", name)
	}
	if !rule.Demands() {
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
	case len(o.withoutAsker(set, r, present)) < r.Approvals:
		return refuse(WrongState, "too few others can approve, so somebody who is no approver of the key has to ask: it needs %s", r)
	}
	return nil
}

func (t *txn) openKeyRule(o *Open, _ *Ceremony) *Error {
	if err := checkKeyName(t.version(), o.Change.Name); err != nil {
		return err
	}
	if err := o.Change.Rule.validate(t.cluster().Operators); err != nil {
		return err
	}
	for _, approver := range o.Change.Rule.Clients {
		if c, ok := t.Client(approver.Fingerprint()); !ok || c.Role != RoleApprover || c.Name != approver.Name {
			return refuse(NotAllowed, "%s is no client with the role %s", approver.Name, RoleApprover)
		}
		if err := t.notEnded(approver.Fingerprint()); err != nil {
			return err
		}
	}
	if o.Change.Rule.Approvals == 0 && !t.Rule(o.Change.Name).Demands() {
		return refuse(NotFound, "key %s has no rule", o.Change.Name)
	}
	if err := t.ruleQuota().check(); err != nil {
		return err
	}
	return o.Change.checkSpelling(&t.View)
}

// mayApprove refuses an operator whose approval does not count for a ceremony.
func (t *txn) mayApprove(o *Open, operator Operator) *Error {
	switch rule := t.RuleOf(o); {
	case o.NeedsOperators(rule):
	case !operator.in(rule.Rule.Named()):
		return refuse(NotAllowed, "%s is no approver of key %s, which needs %s", operator.Name, rule.Name, rule.Rule)
	case rule.Rule.ExcludesAsker && o.excludedAsker(t.cluster().Operators) == operator.Fingerprint():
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

// changeRule puts an approved rule in force, and ends its ceremony.
func (t *txn) changeRule(o *Open, c *Ceremony) *Error {
	if err := o.Change.checkSpelling(&t.View); err != nil {
		return err
	}
	t.closeCeremony(c, OutcomeSuccess, "")
	return t.putRule(t.cluster().Operators, o.Change.Name, c.Open, c.Approvals)
}

// putRule adds a link to the chain of a key's rules. It voids the ceremonies about that key.
func (t *txn) putRule(set OperatorSet, name string, open []byte, approvals []Approval) *Error {
	next, err := verifyRule(set, t.Rule(name), open, approvals)
	if err != nil {
		return err
	}
	t.put(next)
	t.audit("key rule", name, next.Rule.String(), t.ceremonyFacts(open).and("approved_by", t.signers(approvals)...))
	for _, c := range t.openCeremonies() {
		if o, err := parseOpen(c.Open); err == nil && o.KeyName() == name {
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
	if err := t.byMember(); err != nil {
		return Value{}, err
	}
	o, err := parseOpenAt(t.version(), b.Open)
	if err != nil {
		return Value{}, err
	}
	if o.Incarnation == 0 || o.Incarnation >= t.cluster().Incarnation {
		return Value{}, refuse(NotAllowed, "only a rule of an earlier incarnation is put back: others come into force by their ceremony")
	}
	if err := t.ruleQuota().check(); err != nil {
		return Value{}, err
	}
	govern, ok := get[*GovernRecord](&t.View, TableGoverns, number(o.Govern.Number))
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
	return Value{}, t.putRule(govern.Set, o.KeyName(), b.Open, t.signaturesOf(b.Approvals))
}
