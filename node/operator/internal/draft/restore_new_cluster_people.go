package draft

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/apiform"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
)

// This file compares the operators and escrow holders of a new cluster with those of its original.

// checkRemovedKeys returns an error if an operator or an escrow holder has a key of a removed operator, or if an
// operator has that of a removed client. set is the operator set of the new nodes.
//
// A person has two keys: an operator key that signs approvals, and an escrow key (an age recipient) to which their
// escrow file is encrypted. An operator may have been removed because these were stolen, so outdated .person files
// must not make a new cluster trust them again.
func (r *restorer) checkRemovedKeys(set fsm.OperatorSet) error {
	var problems []string
	report := func(name, kind, owner string) {
		problems = append(problems, fmt.Sprintf("%s was removed, and %s has the same %s", owner, name, kind))
	}

	// last is the original's newest known operator set. The caller's cluster file may be newer than the backups.
	merged := r.evidence.Merged
	original, _ := merged.Cluster()
	last := original.Operators
	if pinned := r.Options.NewCluster.Original.File.Operators; pinned != nil && pinned.Number > last.Number {
		last = plan.OperatorsWithoutClusterID(*pinned)
	}
	// A key counts as removed if the original has it as a past or present operator's key, and last does not have it.
	all := fsm.OperatorSet{Operators: slices.Concat(merged.RemovedOperators(), original.Operators.Operators)}
	checkKey := func(name string, public []byte) {
		old, wasOperator := all.Find(fsm.FingerprintOf(public))
		if _, isOperator := last.Find(fsm.FingerprintOf(public)); wasOperator && !isOperator {
			report(name, "operator key", "operator "+old.Name)
		}
	}
	for _, o := range set.Operators {
		checkKey(o.Name, o.Public)
	}
	// A client that was removed in order to become an operator counts as that operator.
	for _, client := range merged.RemovedClients() {
		added, isAdded := set.Find(client.Fingerprint)
		_, wasOperator := all.Find(client.Fingerprint)
		_, isOperator := last.Find(client.Fingerprint)
		if isAdded && !wasOperator && !isOperator {
			report(added.Name, "key", "client "+cmp.Or(client.Name, client.Fingerprint.String()))
		}
	}
	// An escrow holder need not be an operator of the new nodes, so check the operator keys of the other holders too.
	holders := r.NewCluster.Escrow
	for _, p := range r.NewCluster.People {
		_, checked := set.Find(fsm.FingerprintOf(p.Public))
		if !checked && slices.ContainsFunc(holders, func(e api.EscrowPerson) bool { return e.Name == p.Name }) {
			checkKey(p.Name, p.Public)
		}
	}

	owners := removedEscrowKeys(merged, last)
	for _, p := range holders {
		if owner, ok := owners[p.Recipient]; ok {
			report(p.Name, "escrow key", "operator "+owner)
		}
	}

	if problems == nil {
		return nil
	}
	return cause.RemovedKeyReturns.New("a removed key would be trusted again: %s",
		api.OneLine(strings.Join(problems, "; ")))
}

// removedEscrowKeys maps the age recipients of removed operators to their names. last is the original's newest
// operator set. A recipient is omitted if the operators included it in a completed escrow after the removal, and so
// chose to trust it again.
func removedEscrowKeys(state *fsm.View, last fsm.OperatorSet) map[string]string {
	owners := map[string]string{}
	// A record of an escrow lists its people. FormerOperators names those who had an operator key that is not in last.
	for _, record := range state.DKEKFiles() { // oldest first
		files := apiform.DKEKFiles(record, last)
		for name, recipient := range files.Recipients {
			if slices.Contains(files.FormerOperators, name) {
				owners[recipient] = name
			} else if !files.Unfinished {
				delete(owners, recipient)
			}
		}
	}
	return owners
}

// operatorDifferences describes every way in which the operator set next differs from old.
func operatorDifferences(old, next fsm.OperatorSet) (differences []string) {
	hasName := func(set fsm.OperatorSet, name string) bool {
		return slices.ContainsFunc(set.Operators, func(o fsm.Operator) bool { return o.Name == name })
	}
	for _, o := range next.Operators {
		switch was, keyKnown := old.Find(o.Fingerprint()); {
		case keyKnown && was.Name != o.Name:
			differences = append(differences, o.Name+" has the key of "+was.Name)
		case !keyKnown && hasName(old, o.Name):
			differences = append(differences, o.Name+" has a different key")
		case !keyKnown:
			differences = append(differences, o.Name+" is added")
		}
	}
	for _, o := range old.Operators {
		if !hasName(next, o.Name) {
			differences = append(differences, o.Name+" is left out")
		}
	}
	if old.Approvals != next.Approvals || len(old.Operators) != len(next.Operators) {
		differences = append(differences, fmt.Sprintf("%d of %d must approve instead of %d of %d",
			next.Approvals, len(next.Operators), old.Approvals, len(old.Operators)))
	}
	return differences
}
