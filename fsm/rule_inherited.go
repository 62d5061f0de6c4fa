package fsm

import (
	"crypto/sha256"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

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
