package restore

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"maps"
	"slices"

	"github.com/fxamacker/cbor/v2"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// signedRecords holds the changes that carry their own signatures, and so count whichever source has them. They are not
// verified yet. Each record is stored once, under the hash of its encoding, so a corrupted copy displaces no other.
type signedRecords struct {
	operatorSets map[string]fsm.OperatorSetRecord
	rules        map[string]fsm.RuleRecord
	rotations    []fsm.Signed

	// hasInheritedRules is set if a source proves that the cluster started with approval rules.
	hasInheritedRules bool
}

func addRecord[T any](records map[string]T, record T) {
	encoded, _ := cbor.Marshal(record) // it was decoded from CBOR
	hash := sha256.Sum256(encoded)
	records[string(hash[:])] = record
}

func (r *signedRecords) addState(view *fsm.View) {
	for record := range view.OperatorChanges(2) { // the first set is not a change
		addRecord(r.operatorSets, *record)
	}
	for newest := range view.NewestRules() {
		for record := range view.Rules(newest.Name, 1) {
			addRecord(r.rules, *record)
		}
	}
	cluster, _ := view.Cluster()
	inherited, _ := view.InheritedRules(cluster.ID) // forged rules prove nothing
	r.hasInheritedRules = r.hasInheritedRules || len(inherited) > 0
}

func (r *signedRecords) addReport(cluster dkek.ClusterID, report api.Evidence) error {
	if len(report.Later) > 0 {
		later, err := fsm.ParseSignedChanges(report.Later)
		if err != nil {
			return err
		}
		r.rotations = append(r.rotations, later.Rotations...)
		for _, record := range later.Governs {
			addRecord(r.operatorSets, record)
		}
	}
	var inherited []*fsm.RuleRecord
	for _, encoded := range report.Rules {
		var chain []fsm.RuleRecord
		if err := cbor.Unmarshal(encoded, &chain); err != nil {
			return fmt.Errorf("its pinned approval rules are malformed: %w", err)
		}
		for _, record := range chain {
			addRecord(r.rules, record)
			if record.IsInherited() {
				inherited = append(inherited, &record)
			}
		}
	}
	r.hasInheritedRules = r.hasInheritedRules || fsm.AreInheritedRules(cluster, inherited)
	return nil
}

// checkInheritedRules returns an error if base omits the rules with which the cluster started. No command removes them,
// and a merge cannot add them, so their keys would otherwise return without a rule.
func (r *signedRecords) checkInheritedRules(base state) error {
	cluster, _ := base.view.Cluster()
	if inherited, _ := base.view.InheritedRules(cluster.ID); len(inherited) > 0 || !r.hasInheritedRules {
		return nil
	}
	return hints.Wrap("name its signer with --stolen, and add a backup from another member with --from",
		fmt.Errorf("%v is forged: it omits the approval rules with which the cluster started", base.source))
}

// addToOptions passes to a merge the records that validly continue the chains of base. An invalid record would fail the
// merge or disable a key, and anybody can write one. A fork at an earlier link is left to the states that count,
// because a previous restore may have settled it.
func (r *signedRecords) addToOptions(options *fsm.MergeOptions, base *fsm.View) {
	options.Changes.Rotations = r.rotations
	cluster, _ := base.Cluster()
	sets := map[fsm.OperatorSetRef]fsm.OperatorSet{cluster.Operators.Ref(): cluster.Operators}
	for _, link := range sortLinks(r.operatorSets, func(record fsm.OperatorSetRecord) []byte { return record.Open }) {
		previous, ok := sets[link.request.Govern]
		if !ok {
			continue
		}
		if next, err := fsm.VerifyOperatorChange(previous, &link.record); err == nil {
			sets[next.Ref()] = next
			options.Changes.Governs = append(options.Changes.Governs, link.record)
		}
	}

	for record := range base.OperatorChanges(0 /* from the first */) {
		sets[record.Set.Ref()] = record.Set
	}
	verified := map[fsm.RuleRef]*fsm.RuleRecord{}
	for _, link := range sortLinks(r.rules, func(record fsm.RuleRecord) []byte { return record.Open }) {
		previous := base.Rule(link.request.KeyName())
		if ref := link.request.Rule; ref != nil && verified[*ref] != nil {
			previous = verified[*ref]
		}
		set, ok := sets[link.request.Govern]
		if !ok {
			continue
		}
		if rule, err := fsm.VerifyRuleChange(set, previous, link.record.Open, link.record.Approvals); err == nil {
			verified[*rule.Ref()] = rule
			options.Rules = append(options.Rules, *rule)
		}
	}
}

// A link is a record with its parsed ceremony request.
type link[T any] struct {
	record  T
	request *fsm.CeremonyRequest
}

// sortLinks returns the records whose requests can be parsed, each after its predecessor in its chain. The order
// depends only on their content. open returns a record's encoded request.
func sortLinks[T any](records map[string]T, open func(T) []byte) (links []link[T]) {
	for _, hash := range slices.Sorted(maps.Keys(records)) {
		if request, err := fsm.ParseCeremonyRequest(open(records[hash])); err == nil {
			links = append(links, link[T]{records[hash], request})
		}
	}
	predecessor := func(l link[T]) uint64 {
		if l.request.Kind == fsm.CeremonyOperatorChange {
			return l.request.Govern.Number
		} else if l.request.Rule != nil {
			return l.request.Rule.Number
		}
		return 0
	}
	slices.SortStableFunc(links, func(a, b link[T]) int { return cmp.Compare(predecessor(a), predecessor(b)) })
	return links
}

// checkOperators returns an [OperatorsError] unless the operators of merged are the pinned set, or follow from it. The
// cluster file cannot supply a missing change, because it has neither the signatures nor the policy.
func checkOperators(merged *fsm.View, pinned fsm.OperatorSet) error {
	// The sets in the records are not signed. Following the signed requests from the pinned set avoids relying on them.
	cluster, _ := merged.Cluster()
	current := pinned
	for record := range merged.OperatorChanges(pinned.Number + 1) {
		current, _ = fsm.VerifyOperatorChange(current, record) // on error it stays, and then fails the comparison
	}
	if current.Digest() != cluster.Operators.Digest() {
		return &OperatorsError{Pinned: pinned.Number, Restored: cluster.Operators.Number}
	}
	return nil
}
