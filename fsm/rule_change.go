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
	if rule.Demands() && len(rule.Rule.Among(t.cluster().Operators)) < rule.Rule.Approvals {
		return refuse(WrongState, "too few approvers of the key are still operators (nodectl operator add takes them back): it needs %s", rule.Rule)
	}
	return nil
}

func (t *txn) openKeyRule(o *Open) *Error {
	if err := CheckKeyName(o.Change.Name); err != nil {
		return err
	}
	if err := o.Change.Rule.validate(t.cluster().Operators); err != nil {
		return err
	}
	if o.Change.Rule.Approvals == 0 && !t.Rule(o.Change.Name).Demands() {
		return refuse(NotFound, "key %s has no rule", o.Change.Name)
	}
	if t.count(TableRules) >= MaxRules {
		return refuse(TooMany, "%d changes of rules at most", MaxRules)
	}
	return nil
}

// mayApprove refuses an operator whose approval does not count for a ceremony.
func (t *txn) mayApprove(o *Open, operator Operator) *Error {
	rule := t.ruleOf(o)
	if o.needsOperators(rule) || slices.ContainsFunc(rule.Rule.Approvers, func(a Operator) bool { return a.Fingerprint() == operator.Fingerprint() }) {
		return nil
	}
	return refuse(NotAllowed, "%s is no approver of key %s, which needs %s", operator.Name, rule.Name, rule.Rule)
}

// String says how many must approve, and who may: "2 of alice, bob, carol".
func (r KeyRule) String() string {
	if r.Approvals == 0 {
		return "no approvals"
	}
	var names []string
	for _, approver := range r.Approvers {
		names = append(names, approver.Name)
	}
	slices.Sort(names)
	return fmt.Sprintf("%d of %s", r.Approvals, strings.Join(names, ", "))
}

// changeRule puts an approved rule in force, and ends its ceremony.
func (t *txn) changeRule(c *Ceremony, name string) *Error {
	t.closeCeremony(c, OutcomeSuccess, "")
	return t.putRule(t.cluster().Operators, name, c.Open, c.Approvals)
}

// putRule adds a link to the chain of a key's rules. It voids the ceremonies about that key.
func (t *txn) putRule(set OperatorSet, name string, open []byte, approvals []Approval) *Error {
	next, err := verifyRule(set, t.Rule(name), open, approvals)
	if err != nil {
		return err
	}
	t.put(next)
	t.audit("key rule", name, next.Rule.String())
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
	if t.count(TableRules) >= MaxRules {
		return Value{}, refuse(TooMany, "%d changes of rules at most", MaxRules)
	}
	govern, ok := get[*GovernRecord](&t.View, TableGoverns, number(o.Govern.Number))
	if !ok {
		return Value{}, refuse(NotFound, "there is no operator set %d", o.Govern.Number)
	}
	if len(b.Approvals) > MaxOperators {
		return Value{}, refuse(BadRequest, "%d approvals at most", MaxOperators)
	}
	return Value{}, t.putRule(govern.Set, o.KeyName(), b.Open, b.Approvals)
}
