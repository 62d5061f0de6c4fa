package fsm

import (
	"iter"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// rulesSince is the command version that introduced rules of keys.
const rulesSince = 6

// KeyRule says who must approve what is done with a key: each use of its private half except
// encryption, its export, its deletion, that it is enabled, and a change of its policy or of this rule. The zero
// value demands nothing.
type KeyRule struct {
	// Approvals is how many distinct approvers must sign.
	Approvals int `cbor:"1,keyasint,omitempty"`
	// Approvers are operators, ascending by fingerprint. An approver counts only while the same
	// key is an operator's.
	Approvers []Operator `cbor:"2,keyasint,omitempty"`
	// Clients are further approvers, of [RoleApprover], ascending by fingerprint. If there are any, all
	// but a use of the key also needs k operators. Since version 8.
	Clients []Operator `cbor:"3,keyasint,omitempty"`
	// ExcludesAsker says that the approval of [Open.Requester] is not one of Approvals. Since version 8.
	ExcludesAsker bool `cbor:"4,keyasint,omitempty"`
}

// Among returns the approvers that are operators of a set.
func (r KeyRule) Among(set OperatorSet) []Operator {
	return slices.DeleteFunc(slices.Clone(r.Approvers), func(o Operator) bool {
		_, ok := set.Find(o.Fingerprint())
		return !ok
	})
}

func (r KeyRule) validate(set OperatorSet) *Error {
	named := r.Named()
	if r.Approvals == 0 && len(named) == 0 && !r.ExcludesAsker {
		return nil
	}
	if r.Approvals < 1 || r.Approvals > len(named) {
		return refuse(BadRequest, "%s of %s: want 1 to as many as there are approvers",
			words.Count(r.Approvals, "approval"), words.Count(len(named), "approver"))
	}
	for _, approver := range r.Approvers {
		if operator, ok := set.Find(approver.Fingerprint()); !ok || operator.Name != approver.Name {
			return refuse(NotAllowed, "approver %.63q is no operator", approver.Name)
		}
	}
	if r.Spare(named, set) < 0 {
		return refuse(BadRequest, "no operator could get the approval of %s, not even to change the rule: name more approvers", r)
	}
	if len(r.Clients) > 0 {
		if err := r.validateClients(set); err != nil || len(r.Approvers) == 0 {
			return err
		}
	}
	return OperatorSet{Approvals: 1, Operators: r.Approvers}.validate()
}

// RuleChange is what a ceremony of kind [CeremonyKeyRule] puts in force. The key need not exist
// yet: its rule is then in force from its first moment.
type RuleChange struct {
	Name string  `cbor:"1,keyasint"` // of the key
	Rule KeyRule `cbor:"2,keyasint"`
}

// RuleRef names a rule.
type RuleRef struct {
	Number    uint64    `cbor:"1,keyasint"`
	Hash      dkek.Hash `cbor:"2,keyasint"` // [HashCeremonyRequest] of the ceremony that put it in force
	Approvals int       `cbor:"3,keyasint,omitempty"`
}

// RuleRecord is one link in the chain of a key's rules. Each is approved as the one before it
// demands, or by the operators if that demands nothing. Its change key is the name, 0, and Number,
// 8 bytes big endian.
type RuleRecord struct {
	Name      string     `cbor:"1,keyasint"`
	Number    uint64     `cbor:"2,keyasint"` // from 1
	Rule      KeyRule    `cbor:"3,keyasint"`
	Open      []byte     `cbor:"4,keyasint"` // exact bytes
	Approvals []Approval `cbor:"5,keyasint"`
}

func (*RuleRecord) table() Table         { return TableRules }
func (r *RuleRecord) primaryKey() string { return ruleRowKey(r.Name, r.Number) }

func ruleRowKey(name string, n uint64) string { return name + "\x00" + uint64Key(n) }

// RequiresApproval reports whether a rule demands approvals. r may be nil.
func (r *RuleRecord) RequiresApproval() bool { return r != nil && r.Rule.Approvals > 0 }

// Ref names the rule. It is nil if r is.
func (r *RuleRecord) Ref() *RuleRef {
	if r == nil {
		return nil
	}
	return &RuleRef{Number: r.Number, Hash: HashCeremonyRequest(r.Open), Approvals: r.Rule.Approvals}
}

// Rules yields the chain of a key's rules from a number on.
func (v *View) Rules(name string, from uint64) iter.Seq[*RuleRecord] {
	return func(yield func(*RuleRecord) bool) {
		for r := range scanRows[*RuleRecord](v, TableRules, byPrimaryKey, ruleRowKey(name, from)) {
			if r.Name != name || !yield(r) {
				return
			}
		}
	}
}

// Rule returns the newest rule of a key, which may demand nothing. It is nil if the key never had one.
func (v *View) Rule(name string) (newest *RuleRecord) {
	if v.Count(TableRules) == 0 {
		return nil
	}
	for r := range v.Rules(name, 0) {
		newest = r
	}
	return newest
}

// NewestRules yields the newest rule of each key that has had one, in the order of the names.
func (v *View) NewestRules() iter.Seq[*RuleRecord] {
	return func(yield func(*RuleRecord) bool) {
		var last *RuleRecord
		for r := range scanRows[*RuleRecord](v, TableRules, byPrimaryKey, "") {
			if last != nil && last.Name != r.Name && !yield(last) {
				return
			}
			last = r
		}
		if last != nil {
			yield(last)
		}
	}
}

// refersToRule reports whether an Open names this rule, or no rule if it is nil.
func (o *CeremonyRequest) refersToRule(rule *RuleRecord) bool {
	if rule == nil || o.Rule == nil {
		return rule == nil && o.Rule == nil
	}
	return rule.Name == o.KeyName() && *o.Rule == *rule.Ref()
}

// RuleOf returns the rule that an Open names, or nil.
func (v *View) RuleOf(o *CeremonyRequest) *RuleRecord {
	if o.Rule == nil {
		return nil
	}
	rule, _ := getRow[*RuleRecord](v, TableRules, ruleRowKey(o.KeyName(), o.Rule.Number))
	return rule
}

// VerifyRuleApprovals checks that an Open about a key, given in the exact bytes that were signed, is
// approved under an operator set and the key's newest rule, which is nil if it never had one. A
// node calls this with what it has pinned itself.
func VerifyRuleApprovals(set OperatorSet, rule *RuleRecord, open []byte, approvals []Approval) (*CeremonyRequest, error) {
	o, err := verifyRuleApprovals(set, rule, open, approvals)
	if err != nil {
		return nil, err
	}
	return o, nil
}

func verifyRuleApprovals(set OperatorSet, rule *RuleRecord, open []byte, approvals []Approval) (*CeremonyRequest, *Error) {
	o, err := parseCeremonyRequest(open)
	if err != nil {
		return nil, err
	}
	if o.Cluster != set.Cluster || o.Govern != set.Ref() {
		return nil, refuse(NotAllowed, "ceremony %v was opened under another operator set", o.Ceremony)
	}
	if !o.refersToRule(rule) {
		return nil, refuse(NotAllowed, "ceremony %v was opened under another rule of key %.128s", o.Ceremony, o.KeyName())
	}
	signers := withRuleClients(set, rule)
	signers.Approvals = 0 // only their signatures are checked here
	if err := signers.verifySignatures(DomainApproval, open, approvals); err != nil {
		return nil, err
	}
	if missing := o.countMissingApprovals(set, rule, approvals); missing > 0 {
		return nil, refuse(NotAllowed, "ceremony %v lacks %s", o.Ceremony, words.Count(missing, "approval"))
	}
	return o, nil
}

// VerifyRuleChange follows one link of the chain of a key's rules: from before, which is nil for the
// first link, to the rule that an approved Open puts in force.
func VerifyRuleChange(set OperatorSet, before *RuleRecord, open []byte, approvals []Approval) (*RuleRecord, error) {
	next, err := verifyRuleChange(set, before, open, approvals)
	if err != nil {
		return nil, err
	}
	return next, nil
}

func verifyRuleChange(set OperatorSet, before *RuleRecord, open []byte, approvals []Approval) (*RuleRecord, *Error) {
	o, err := verifyRuleApprovals(set, before, open, approvals)
	if err != nil {
		return nil, err
	}
	if o.Kind != CeremonyKeyRule {
		return nil, refuse(NotAllowed, "ceremony %v changes no rule", o.Ceremony)
	}
	if err := o.Change.Rule.validate(set); err != nil {
		return nil, err
	}
	next := &RuleRecord{Name: o.Change.Name, Number: 1, Rule: o.Change.Rule, Open: open, Approvals: approvals}
	if before != nil {
		next.Number = before.Number + 1
	}
	return next, nil
}
