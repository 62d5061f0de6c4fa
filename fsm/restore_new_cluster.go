package fsm

import (
	"crypto/sha256"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// StartNewCluster is like [View.StartIncarnation], but returns the state of another cluster, with a new ID and the
// given operators, whose fields Cluster and Number are ignored. Its members are terms.Joining alone, so terms.Lost is
// ignored too. Every signed statement names its cluster, so neither cluster accepts one of the other.
//
// The new cluster has the keys, clients, policy and audit records of v, and its rules as [KeyRule.Adapt] rewrites them.
// It omits a client that has become an operator. It accepts the client tokens of up to [MaxRebuiltFrom] predecessors.
// None of its members holds a share, so it needs a reshare from files.
func (v *View) StartNewCluster(terms IncarnationTerms, operators OperatorSet) (*View, error) {
	if _, hasDKEK := v.ProvenSharing(); !hasDKEK || v.Rebuilding() {
		return nil, refuse(WrongState, "the state has no DKEK, or is from an unfinished rebuild: use another backup")
	}
	operators.Cluster, operators.Number = dkek.ClusterID{}, initialOperatorSet
	if err := operators.validate(); err != nil {
		return nil, err
	}
	terms.Lost = nil
	for m := range v.Members() {
		terms.Lost = append(terms.Lost, m.ID)
	}
	restored, err := v.StartIncarnation(terms)
	if err != nil {
		return nil, err
	}

	t := newTxn(restored, terms.Index, Command{Header: Header{Time: terms.Time}})
	for m := range t.Members() {
		if _, isOperator := operators.Find(m.Fingerprint); isOperator {
			return nil, refuse(NotAllowed, "the key of node %s cannot also be an operator key", m.Name)
		}
	}
	if err := t.inheritOwnHistory(); err != nil {
		return nil, err
	}
	seed := newClusterSeed(restored, operators)
	rules, refusal := t.adaptClientsAndRules(operators, seed)
	if refusal != nil {
		return nil, refusal
	}
	// A Removed row would make a later restore of the new cluster wait for the original's nodes to stop.
	for _, table := range []Table{TableRemoved, TableGoverns, TableCeremonies, TableRules} {
		t.trimTable(table, byPrimaryKey, 0 /* limit */, nil /* any row may go */)
	}
	for _, rule := range rules {
		t.putRow(rule)
	}
	operators.Cluster = deriveClusterID(seed, rules)
	t.replaceIdentity(operators)
	t.audit("cluster init", t.cluster().Name, "" /* detail */, t.clusterAttrs())
	return t.commit(), nil
}

// newClusterSeed returns a value that differs for each new cluster. restored has its members and its time. The time
// distinguishes two clusters on virtual machines that were reverted in between.
func newClusterSeed(restored *View, operators OperatorSet) []byte {
	state, set := restored.Digest(), operators.Digest()
	seed := sha256.Sum256(slices.Concat([]byte("keycustodian v1 cluster seed\x00"), state[:], set[:]))
	return seed[:]
}

// inheritOwnHistory stores as inherited records what the tables that a new cluster discards show about past access.
func (t *txn) inheritOwnHistory() error {
	var records []InheritedRecord
	for _, operator := range t.operatorsSince(initialOperatorSet) {
		records = append(records, InheritedRecord{Operator: &operator})
	}
	for removed := range t.RemovedMembers() {
		records = append(records, InheritedRecord{RemovedMember: removed.Fingerprint})
	}
	for _, files := range t.DKEKFiles()[len(t.InheritedFiles()):] {
		records = append(records, InheritedRecord{Files: &files})
	}
	batches, err := EncodeInheritedBatches(records)
	if err != nil {
		return err
	}
	for _, batch := range batches {
		if err := t.storeInheritedBatch(batch); err != nil {
			return err
		}
	}
	return nil
}

// adaptClientsAndRules removes the clients that have become operators, and returns the inherited form of each current
// rule, sorted by key name.
func (t *txn) adaptClientsAndRules(operators OperatorSet, seed []byte) (rules []*RuleRecord, _ *Error) {
	approvers := map[dkek.Fingerprint]string{}
	for client := range t.before.Clients() {
		isApprover := client.Role == RoleApprover
		isClient := func(o Operator) bool {
			return o.Fingerprint() == client.Fingerprint || (isApprover && o.Name == client.Name)
		}
		if slices.ContainsFunc(operators.Operators, isClient) {
			t.removeClient(client, "it has become an operator")
		} else if isApprover {
			approvers[client.Fingerprint] = client.Name
		}
	}
	for record := range t.NewestRules() {
		if !record.RequiresApproval() {
			continue
		}
		rule, ok := record.Rule.Adapt(operators, approvers)
		if !ok {
			return nil, refuse(WrongState, "key %s requires approval by %s, but too few approvers remain: "+
				"set up the nodes with more operators", record.Name, record.Rule)
		}
		if err := rule.validate(operators); err != nil {
			return nil, err
		}
		rules = append(rules, &RuleRecord{Name: record.Name, Number: 1, Rule: rule, Open: seed})
		t.audit("key rule", record.Name, rule.String())
	}
	return rules, nil
}

// replaceIdentity makes the state that of the cluster whose first operator set is given.
func (t *txn) replaceIdentity(operators OperatorSet) {
	// A reshare must continue a sharing of its own cluster. The earlier sharings remain as they are, because they
	// determine which former devices have which DKEK, and dealing plans refer to them by their hashes.
	current, _ := t.ProvenSharing()
	sharing := current.Sharing()
	sharing.Plan.Cluster = operators.Cluster
	row := t.sharingRowFor(&sharing, current.KCV)
	row.Status, row.Proven = SharingProven, current.Proven
	t.putRow(row)

	origin := t.OriginID()
	t.updateCluster(func(c *Cluster) {
		predecessors := append([]dkek.ClusterID{c.ID}, c.RebuiltFrom...)
		c.RebuiltFrom, c.Origin = predecessors[:min(len(predecessors), MaxRebuiltFrom)], origin
		c.ID, c.Operators, c.Proven, c.Settled = operators.Cluster, operators, row.Ref(), nil
	})
	t.putRow(&OperatorSetRecord{
		Number: initialOperatorSet, Digest: operators.Digest(), Set: operators, Policy: t.cluster().Policy,
	})
}
