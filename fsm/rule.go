package fsm

import (
	"crypto/sha256"
	"iter"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// The approval rules of a key form a chain of [RuleRecord] values, of which the newest is current.
// Each record contains the signed ceremony request that introduced it. A node can therefore verify
// each new rule against the previous one with [VerifyRuleChange], and need not trust a Raft leader
// that claims that a rule was relaxed.
//
// The chain is stored under the key's name and not in the key's row, so a rule can be set before the
// key is created.

// rulesSince is the command version that introduced approval rules.
const rulesSince = 6

// KeyRule is an approval rule. It specifies who must approve the following actions on a key:
//
//   - signing, decrypting, deriving a secret and computing a MAC
//   - enabling, deleting or exporting the key, and importing a private key under its name
//   - rotating the key, or giving it a rotation schedule
//   - changing the key's own policy, or the rule itself
//
// The rule names its approvers, who can be operators or clients. Their approval is normally enough. In
// two cases, the cluster's usual number of operators must approve as well:
//
//   - The action is an export, an import, a rotation, a schedule or a change of the key's policy.
//   - The rule names clients, and the action is not a cryptographic operation. Clients thus cannot, by
//     themselves, enable or delete the key or replace its rule.
//
// The zero value requires no approvals.
type KeyRule struct {
	// Approvals is the number of distinct approvers who must sign a request.
	Approvals int `cbor:"1,keyasint,omitempty"`
	// Approvers lists only those approvers who are operators, sorted by fingerprint. Each counts only
	// while their key belongs to a current operator.
	Approvers []Operator `cbor:"2,keyasint,omitempty"`
	// Clients lists the other approvers, who are clients with [RoleApprover], sorted by fingerprint. The
	// type Operator serves here only as a name with a public key. The field requires command version 8.
	Clients []Operator `cbor:"3,keyasint,omitempty"`
	// ExcludesAsker excludes the requester: their own approval does not count towards Approvals. The
	// field requires command version 8.
	ExcludesAsker bool `cbor:"4,keyasint,omitempty"`
}

// Among returns the approvers in r.Approvers who are still operators, according to set.
func (r KeyRule) Among(set OperatorSet) []Operator {
	return slices.DeleteFunc(slices.Clone(r.Approvers), func(approver Operator) bool {
		_, ok := set.Find(approver.Fingerprint())
		return !ok
	})
}

// validate checks that the rule is well formed, that r.Approvers are operators in set, and that at
// least one operator would be able to obtain the required approvals.
func (r KeyRule) validate(set OperatorSet) *Error {
	allApprovers := r.Named() // r.Approvers and r.Clients
	if r.Approvals == 0 && len(allApprovers) == 0 && !r.ExcludesAsker {
		return nil // the zero rule
	}
	if r.Approvals < 1 || r.Approvals > len(allApprovers) {
		return refuse(BadRequest, "cannot require %s from %s: the number must be between 1 and the number of approvers",
			words.Count(r.Approvals, "approval"), words.Count(len(allApprovers), "approver"))
	}
	for _, approver := range r.Approvers {
		if operator, ok := set.Find(approver.Fingerprint()); !ok || operator.Name != approver.Name {
			return refuse(NotAllowed, "approver %.63q is not an operator", approver.Name)
		}
	}
	// Some operator must be able to get a change of the rule approved. Spare returns the number of
	// approvers beyond those needed for that. After the checks above, it is negative in one case: the
	// rule needs all of its approvers, every operator is one of them, and the requester does not count.
	if r.Spare(allApprovers, set) < 0 {
		return refuse(BadRequest,
			"no operator could get the approval of %s, not even to change the rule: specify more approvers", r)
	}

	if len(r.Clients) > 0 {
		if err := r.validateClients(set); err != nil {
			return err
		}
		if len(r.Approvers) == 0 {
			return nil // all approvers are clients
		}
	}
	// The names, keys and order of r.Approvers must meet the same requirements as an operator set.
	// Approvals: 1 is a placeholder that makes the set valid in other respects.
	return OperatorSet{Approvals: 1, Operators: r.Approvers}.validate()
}

// RuleChange is the content of a ceremony of kind [CeremonyKeyRule], which sets the rule of a key. If
// the key does not exist yet, the rule applies from the moment it is created.
type RuleChange struct {
	Name string  `cbor:"1,keyasint"` // the key's name
	Rule KeyRule `cbor:"2,keyasint"` // the new rule; the zero value removes the current one
}

// RuleRef identifies one [RuleRecord] of a key. A ceremony request contains a RuleRef so that its
// approvals are valid only under that rule.
type RuleRef struct {
	Number    uint64    `cbor:"1,keyasint"`           // the record's position in the chain
	Hash      dkek.Hash `cbor:"2,keyasint"`           // [HashCeremonyRequest] of the request that set the rule
	Approvals int       `cbor:"3,keyasint,omitempty"` // the rule's [KeyRule.Approvals]
}

// RuleRecord is one link in the chain of a key's rules. Each rule was approved under the rule before it.
// If the key required no approvals until then, the operators approved the new rule.
//
// A RuleRecord is a row of [TableRules]. Its primary key, as reported in [Change.Key], consists of
// Name, a zero byte, and Number as 8 big-endian bytes.
type RuleRecord struct {
	Name   string  `cbor:"1,keyasint"` // the key's name
	Number uint64  `cbor:"2,keyasint"` // the position in the chain, starting at 1
	Rule   KeyRule `cbor:"3,keyasint"`
	// Open is the encoded [CeremonyRequest] that set the rule, and Approvals are the signatures over
	// exactly those bytes. See [RuleRecord.IsInherited] for the exception.
	Open      []byte     `cbor:"4,keyasint"`
	Approvals []Approval `cbor:"5,keyasint"`
}

func (*RuleRecord) table() Table         { return TableRules }
func (r *RuleRecord) primaryKey() string { return ruleRowKey(r.Name, r.Number) }

func ruleRowKey(name string, number uint64) string { return name + "\x00" + uint64Key(number) }

// RequiresApproval reports whether the rule requires any approvals. It returns false if r is nil.
func (r *RuleRecord) RequiresApproval() bool { return r != nil && r.Rule.Approvals > 0 }

// Ref returns a reference to the record, or nil if r is nil.
func (r *RuleRecord) Ref() *RuleRef {
	if r == nil {
		return nil
	}
	return &RuleRef{Number: r.Number, Hash: HashCeremonyRequest(r.Open), Approvals: r.Rule.Approvals}
}

// Rules iterates over the rules of the named key from oldest to newest, skipping those whose Number is
// less than from.
func (v *View) Rules(name string, from uint64) iter.Seq[*RuleRecord] {
	return func(yield func(*RuleRecord) bool) {
		for record := range scanRows[*RuleRecord](v, TableRules, byPrimaryKey, ruleRowKey(name, from)) {
			if record.Name != name || !yield(record) {
				return
			}
		}
	}
}

// Rule returns the newest rule of the named key, or nil if the key never had one. If the rule was
// removed, the result is a record that requires no approvals.
func (v *View) Rule(name string) (newest *RuleRecord) {
	if v.Count(TableRules) == 0 {
		return nil // avoid the scan in a cluster without rules
	}
	for record := range v.Rules(name, 0 /* from */) {
		newest = record
	}
	return newest
}

// NewestRules iterates over the newest rule of each key that has ever had one, sorted by key name.
func (v *View) NewestRules() iter.Seq[*RuleRecord] {
	return func(yield func(*RuleRecord) bool) {
		// The rows are sorted by name and then by number, so a key's newest rule is the last row
		// before the name changes.
		var previous *RuleRecord
		for record := range scanRows[*RuleRecord](v, TableRules, byPrimaryKey, "" /* start */) {
			if previous != nil && previous.Name != record.Name {
				if !yield(previous) {
					return
				}
			}
			previous = record
		}
		if previous != nil {
			yield(previous)
		}
	}
}

// refersToRule reports whether the request was made under the given rule. If rule is nil, it reports
// whether the request refers to no rule.
func (r *CeremonyRequest) refersToRule(rule *RuleRecord) bool {
	if rule == nil || r.Rule == nil {
		return rule == nil && r.Rule == nil
	}
	return rule.Name == r.KeyName() && *r.Rule == *rule.Ref()
}

// RuleOf returns the rule with the key name and number that the request refers to. It returns nil if
// the request refers to no rule, or if the state has no such record.
func (v *View) RuleOf(request *CeremonyRequest) *RuleRecord {
	if request.Rule == nil {
		return nil
	}
	rule, _ := getRow[*RuleRecord](v, TableRules, ruleRowKey(request.KeyName(), request.Rule.Number))
	return rule
}

// VerifyRuleApprovals verifies that a ceremony request about a key has the approvals that the operator
// set and the key's newest rule require, and returns the parsed request. rule is nil if the key never
// had one. rawRequest must be the exact bytes that were signed.
//
// The function does not read the replicated state. A node passes the operator set and the rule that it
// has pinned, so that the result does not depend on the leader's honesty.
func VerifyRuleApprovals(
	set OperatorSet, rule *RuleRecord, rawRequest []byte, approvals []Approval,
) (*CeremonyRequest, error) {
	request, err := verifyRuleApprovals(set, rule, rawRequest, approvals)
	if err != nil {
		return nil, err
	}
	return request, nil
}

// verifyRuleApprovals implements [VerifyRuleApprovals].
func verifyRuleApprovals(
	set OperatorSet, rule *RuleRecord, rawRequest []byte, approvals []Approval,
) (*CeremonyRequest, *Error) {
	request, err := parseCeremonyRequest(rawRequest)
	if err != nil {
		return nil, err
	}
	// request.Govern identifies the operator set under which the request was made.
	if request.Cluster != set.Cluster || request.Govern != set.Ref() {
		return nil, refuse(NotAllowed, "ceremony %v was opened under a different set of operators or policy",
			request.Ceremony)
	}
	if !request.refersToRule(rule) {
		return nil, refuse(NotAllowed, "ceremony %v was opened under a different approval rule for key %.128s",
			request.Ceremony, request.KeyName())
	}

	// Verify that each signature is by an operator or by one of the rule's clients, without requiring a
	// minimum number. Which signers count depends on the rule and the request, so the approvals are
	// counted separately afterwards.
	signers := withRuleClients(set, rule)
	signers.Approvals = 0
	if err := signers.verifySignatures(DomainApproval, rawRequest, approvals); err != nil {
		return nil, err
	}
	if missing := request.countMissingApprovals(set, rule, approvals); missing > 0 {
		return nil, refuse(NotAllowed, "ceremony %v still needs %s", request.Ceremony, words.Count(missing, "approval"))
	}
	return request, nil
}

// VerifyRuleChange verifies one link in the chain of a key's rules, and returns the record that
// follows previous. previous is nil for the key's first rule. rawRequest must be a request for a valid
// new rule, and must be approved as described for [VerifyRuleApprovals].
func VerifyRuleChange(
	set OperatorSet, previous *RuleRecord, rawRequest []byte, approvals []Approval,
) (*RuleRecord, error) {
	next, err := verifyRuleChange(set, previous, rawRequest, approvals)
	if err != nil {
		return nil, err
	}
	return next, nil
}

// verifyRuleChange implements [VerifyRuleChange].
func verifyRuleChange(
	set OperatorSet, previous *RuleRecord, rawRequest []byte, approvals []Approval,
) (*RuleRecord, *Error) {
	request, err := verifyRuleApprovals(set, previous, rawRequest, approvals)
	if err != nil {
		return nil, err
	}
	if request.Kind != CeremonyKeyRule {
		return nil, refuse(NotAllowed, "ceremony %v does not change an approval rule", request.Ceremony)
	}
	if err := request.Change.Rule.validate(set); err != nil {
		return nil, err
	}

	next := &RuleRecord{
		Name:      request.Change.Name,
		Number:    1,
		Rule:      request.Change.Rule,
		Open:      rawRequest,
		Approvals: approvals,
	}
	if previous != nil {
		next.Number = previous.Number + 1
	}
	return next, nil
}

// The rules with which [View.StartNewCluster] starts a cluster have no signatures: the old ones are for another
// cluster, and the new ones would be part of the state that the operators sign. Instead, the cluster's ID is a hash of
// these rules. Every node and every cluster file pins that ID, so even a node that joins later can verify them.

// IsInherited reports whether r claims to be a rule with which its cluster started. Its Open field is then the seed of
// the cluster's ID, and not a ceremony request. Only [View.InheritedRules] can verify it.
func (r *RuleRecord) IsInherited() bool { return r.Number == 1 && len(r.Approvals) == 0 }

// InheritedRules returns the inherited rules in v, by key name. If there are any, it fails unless they are exactly
// those with which the given cluster started. A node passes the ID that it has pinned.
func (v *View) InheritedRules(cluster dkek.ClusterID) (map[string]*RuleRecord, error) {
	var rules []*RuleRecord
	byName := map[string]*RuleRecord{}
	for record := range scanRows[*RuleRecord](v, TableRules, byPrimaryKey, fromFirstRow) {
		if record.IsInherited() {
			rules, byName[record.Name] = append(rules, record), record
		}
	}
	if len(rules) > 0 && !AreInheritedRules(cluster, rules) {
		return nil, refuse(NotAllowed, "the approval rules without signatures are not those with which the cluster started")
	}
	return byName, nil
}

// AreInheritedRules reports whether the given cluster started with at least one rule, and with exactly these. They
// must be sorted by key name.
func AreInheritedRules(cluster dkek.ClusterID, rules []*RuleRecord) bool {
	return len(rules) > 0 && deriveClusterID(rules[0].Open, rules) == cluster
}

// deriveClusterID returns the ID of a cluster that starts with the given rules, which are sorted by key name.
func deriveClusterID(seed []byte, rules []*RuleRecord) (id dkek.ClusterID) {
	encoded, _ := marshalCanonical([]any{seed, rules}) // encoding these types cannot fail
	hash := sha256.Sum256(append([]byte("keycustodian v1 cluster\x00"), encoded...))
	copy(id[:], hash[:])
	return id
}

// Adapt rewrites r for the people of a new cluster. set holds its operators, and clients maps the fingerprints of its
// approver clients to their names.
//
// An operator replaces the approver with the same key or, failing that, the same name. If too few approvers remain, all
// operators become approvers. The number of approvals is never lowered, and ok is false if it cannot be reached.
func (r KeyRule) Adapt(set OperatorSet, clients map[dkek.Fingerprint]string) (rule KeyRule, ok bool) {
	rule = KeyRule{Approvals: r.Approvals, ExcludesAsker: r.ExcludesAsker}
	for _, client := range r.Clients {
		if client.Name = clients[client.Fingerprint()]; client.Name != "" {
			rule.Clients = append(rule.Clients, client)
		}
	}
	for _, operator := range set.Operators {
		isReplaced := func(approver Operator) bool {
			hasName := approver.Name == operator.Name && !approver.keyIsIn(set.Operators)
			return approver.Fingerprint() == operator.Fingerprint() || hasName
		}
		if slices.ContainsFunc(r.Named(), isReplaced) {
			rule.Approvers = append(rule.Approvers, operator)
		}
	}
	if rule.Spare(rule.Named(), set) < 0 {
		rule.Approvers = set.Operators
	}
	return rule, rule.Spare(rule.Named(), set) >= 0
}
