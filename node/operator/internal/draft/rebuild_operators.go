package draft

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/apiform"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
)

// checkRemovedKeys returns an error if an operator or an escrow holder has a key of a removed operator, or if an
// operator has that of a removed client. If [Rebuild.Readmit] names that person, it adds a warning instead. set is the
// operator set of the new nodes.
//
// A person has two keys: an operator key that signs approvals, and an escrow key (an age recipient) to which their
// escrow file is encrypted. An operator may have been removed because these were stolen, so a rebuild from outdated
// .person files must not trust them again unnoticed.
func (r *rebuilder) checkRemovedKeys(s *Setup, set fsm.OperatorSet) error {
	var refused, problems []string
	report := func(name, kind, owner string) {
		text := fmt.Sprintf("%s was removed, and %s has the same %s", owner, name, kind)
		if slices.Contains(r.Readmit, name) {
			r.warn("%s: whoever holds that key is trusted again; approve only if you are sure that it was not stolen",
				text)
		} else {
			refused, problems = append(refused, name), append(problems, text)
		}
	}

	// last is the newest known operator set of the lost cluster. It comes from the backup (r.oldCluster), unless the
	// caller's cluster file for that cluster (r.formerFile) has a newer one.
	last, removed := r.oldCluster.Operators, r.backup.State.RemovedOperators()
	if r.formerFile != nil && r.formerFile.Operators != nil && r.formerFile.Operators.Number > last.Number {
		last = plan.OperatorsWithoutClusterID(*r.formerFile.Operators)
	}
	// A key counts as removed if the backup has it as a past or present operator's key, and last does not have it.
	all := fsm.OperatorSet{Operators: slices.Concat(removed, r.oldCluster.Operators.Operators)}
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
	for _, client := range r.backup.State.RemovedClients() {
		added, isAdded := set.Find(client.Fingerprint)
		_, wasOperator := all.Find(client.Fingerprint)
		_, isOperator := last.Find(client.Fingerprint)
		if isAdded && !wasOperator && !isOperator {
			report(added.Name, "key", "client "+cmp.Or(client.Name, client.Fingerprint.String()))
		}
	}
	// An escrow holder need not be an operator of the new nodes, so check the operator keys of the other holders too.
	for _, p := range s.People {
		_, checked := set.Find(fsm.FingerprintOf(p.Public))
		if !checked && slices.ContainsFunc(s.Escrow, func(e api.EscrowPerson) bool { return e.Name == p.Name }) {
			checkKey(p.Name, p.Public)
		}
	}

	owners := r.removedEscrowKeys(last)
	for _, p := range s.Escrow {
		if owner, ok := owners[p.Recipient]; ok {
			report(p.Name, "escrow key", "operator "+owner)
		}
	}

	if refused == nil {
		return nil
	}
	slices.Sort(refused)
	hint := "use a new .person file or omit that person. Do the same in nodectl node setup. " +
		"If you are sure that the key was not stolen, every operator can instead pass --readmit " +
		words.ShellQuote(strings.Join(slices.Compact(refused), ","))
	return hints.Wrap(hint,
		fmt.Errorf("a removed key would be trusted again: %s", api.OneLine(strings.Join(problems, "; "))))
}

// removedEscrowKeys maps the age recipients of removed operators to their names. last is the lost cluster's newest
// operator set. A recipient is omitted if the operators included it in a completed escrow after the removal, and so
// chose to trust it again.
func (r *rebuilder) removedEscrowKeys(last fsm.OperatorSet) map[string]string {
	owners := map[string]string{}
	// A record of an escrow lists its people. FormerOperators names those who had an operator key that is not in last.
	for _, record := range r.backup.State.DKEKFiles() { // oldest first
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
