package backupfile

import (
	"bytes"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// EscrowHolders returns the people of the newest finished escrow that b records, or nil if it records none.
func EscrowHolders(b *fsm.BackupSummary) (newest []dkek.Person) {
	for _, record := range b.State.DKEKFiles() { // oldest first
		if len(record.People) > 0 && !record.Unfinished {
			newest = record.People
		}
	}
	return newest
}

// CheckEscrowHolders returns an error if the history of the operators in b suggests that one of holders has left or has
// another escrow key. A rebuild then requires .person files. current is the result of [ConfirmedOperators].
func CheckEscrowHolders(b *fsm.BackupSummary, holders []dkek.Person, current fsm.OperatorSet) error {
	for _, holder := range holders {
		name := holder.Name
		i := slices.IndexFunc(current.Operators, func(o fsm.Operator) bool { return o.Name == name })
		if i < 0 {
			return fmt.Errorf("%s has an escrow share but is not an operator, "+
				"so only a .person file can confirm that they are to have one again", name)
		}
		// A person's operator key and escrow key are often stored, and stolen, together. If the operator key was
		// ever replaced, the escrow key is therefore suspect.
		isReplaced := func(o fsm.Operator) bool {
			return o.Name == name && !bytes.Equal(o.Public, current.Operators[i].Public)
		}
		for _, set := range b.Sets {
			if slices.ContainsFunc(set.Operators, isReplaced) {
				return fmt.Errorf("the operator key of %s was replaced, so their escrow key may be outdated too", name)
			}
		}
	}
	return nil
}

// PersonFilesHint returns the advice to pass .person files to a rebuild from b: those of the new cluster's operators,
// and of the escrow holders who never were operators. It names the other holders, who would get no share.
func PersonFilesHint(b *fsm.BackupSummary, operators fsm.OperatorSet) string {
	var files []string
	for _, o := range operators.Operators {
		files = append(files, o.Name+".person")
	}
	slices.Sort(files) // the operators stay in front, because the first person runs the plan
	cluster, _ := b.State.Cluster()
	advice := "; omit anybody who has left"
	for _, holder := range EscrowHolders(b) {
		isHolder := func(o fsm.Operator) bool { return o.Name == holder.Name }
		switch file := holder.Name + ".person"; {
		case slices.Contains(files, file):
		case slices.ContainsFunc(slices.Concat(cluster.Operators.Operators, b.State.RemovedOperators()), isHolder):
			advice += fmt.Sprintf("; %s is no longer an operator, and gets a share only if you add %s", holder.Name, file)
		default:
			files = append(files, file)
		}
	}
	return api.OneLine("add " + strings.Join(files, " ") + " to each operator's cluster setup command, " +
		"as docs/repair/repair-everything.md describes" + advice)
}
