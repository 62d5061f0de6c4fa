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
	// A host program can encrypt its Raft log with one of the cluster's keys. If that key is disabled or gets an
	// approval rule, the log stops, so the change cannot be undone. A statement with LogKey breaks this deadlock.
	if statement.LogKey != "" {
		return fmt.Sprintf("until %s, the programs that embed the nodes of cluster %s may encrypt, decrypt, "+
			"derive and compute MACs with key %q without approvals, even if the key is not enabled; "+
			"sign only if their Raft log needs that key",
			time.UnixMilli(statement.Time).Add(fsm.MaxCeremonyTTL).UTC().Format(time.RFC3339), statement.Cluster,
			statement.LogKey)
	}
	var lost []string
	for _, id := range statement.Lost {
		lost = append(lost, nameOf(id))
	}
	consequences := "no member will be removed"
	if lost != nil {
		consequences = strings.Join(lost, ", ") + " will be permanently removed"
	}
	// A discarded log entry may have cancelled a key's deletion, so deletions are postponed by Wait milliseconds.
	if statement.Wait > 0 {
		consequences += "; pending key deletions will be postponed until at least " +
			time.UnixMilli(statement.Time+statement.Wait).UTC().Format(time.RFC3339)
	}
	if statement.Restore != nil {
		return describeRestore(statement, nameOf) + "; " + consequences
	}
	return fmt.Sprintf("cluster %s will be recovered from node %s (incarnation %d, state digest %s); %s",
		statement.Cluster, nameOf(statement.Node),
		statement.Incarnation, words.ShortID(statement.State.String()), consequences)
}

// describeRestore describes a statement that restores a backup, or continues from a host program's restored log.
func describeRestore(statement *fsm.RecoverStatement, nameOf func(dkek.NodeID) string) string {
	terms := statement.Restore
	// A backup is identified by its hash. The signer could not compare statement.State with the backup, because
	// that digest also covers changes that were signed after the backup.
	from := "the backup with the hash " + terms.Backup.String()
	if terms.Backup == (dkek.Hash{}) { // no backup file: the host program was restored from a backup of its own
		from = "its host program's restored log, with the state digest " + statement.State.String()
	}
	text := fmt.Sprintf("cluster %s will be restored (as incarnation %d) from %s, discarding %s of its log",
		statement.Cluster, statement.Incarnation, from, words.Count(terms.Loses, "entry", "entries"))
	var reinstated []string
	for _, id := range terms.Back {
		reinstated = append(reinstated, nameOf(id))
	}
	if reinstated != nil {
		text += "; these removed nodes will become members again: " + strings.Join(reinstated, ", ")
	}
	return text
}
