package review

import (
	"fmt"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// DescribeRecovery describes what signing statement would authorise: a recovery after the loss of the quorum, a
// restore, or temporary access to the key that a host program's log needs. nameOf returns a node's display name.
func DescribeRecovery(statement *fsm.RecoverStatement, nameOf func(dkek.NodeID) string) string {
	if statement.LogKey != "" {
		return fmt.Sprintf("until %s, the programs around the nodes of cluster %s may encrypt, decrypt, "+
			"derive and take MACs with key %q without approvals, even if it is not enabled: "+
			"sign only if their log needs that key",
			time.UnixMilli(statement.Time).Add(fsm.MaxCeremonyTTL).UTC().Format(time.RFC3339), statement.Cluster,
			statement.LogKey)
	}
	var lost []string
	for _, id := range statement.Lost {
		lost = append(lost, nameOf(id))
	}
	members := "no member is removed"
	if lost != nil {
		members = "it goes on without " + strings.Join(lost, ", ") + ", removed for ever"
	}
	if statement.Wait > 0 {
		members += "; pending deletions wait at least until " +
			time.UnixMilli(statement.Time+statement.Wait).UTC().Format(time.RFC3339)
	}
	if statement.Restore != nil {
		return describeRestore(statement, nameOf) + "; " + members
	}
	return fmt.Sprintf("cluster %s goes on at %s as incarnation %d, with the state %s; %s", statement.Cluster,
		nameOf(statement.Node),
		statement.Incarnation, words.ShortID(statement.State.String()), members)
}

// describeRestore describes a statement that restores a backup, or continues from a host program's restored log.
func describeRestore(statement *fsm.RecoverStatement, nameOf func(dkek.NodeID) string) string {
	terms := statement.Restore
	// The state's digest is of no use to a signer: it includes the changes that were signed after the backup.
	from := "the backup with the hash " + terms.Backup.String()
	if terms.Backup == (dkek.Hash{}) { // the statement comes from node.PlanNewIncarnation
		from = "the restored log of the program that it is in, with the state " + statement.State.String()
	}
	text := fmt.Sprintf("cluster %s begins incarnation %d from %s, and gives up %s of its log",
		statement.Cluster, statement.Incarnation, from, words.Count(terms.Loses, "entry", "entries"))
	var back []string
	for _, id := range terms.Back {
		back = append(back, nameOf(id))
	}
	if back != nil {
		text += "; members again, though they had been removed: " + strings.Join(back, ", ")
	}
	return text
}
