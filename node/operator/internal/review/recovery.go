package review

import (
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
)

// DescribeLogKeyUse describes what signing statement would authorise. A host program can encrypt its Raft log with one
// of the cluster's keys. If that key is disabled or gets an approval rule, the log stops, so the change cannot be
// undone. The statement breaks this deadlock.
func DescribeLogKeyUse(statement *fsm.RecoverStatement) string {
	return fmt.Sprintf("until %s, the programs that embed the nodes of cluster %s may encrypt, decrypt, "+
		"derive and compute MACs with key %q without approvals, even if the key is not enabled; "+
		"sign only if their Raft log needs that key",
		time.UnixMilli(statement.Time).Add(fsm.MaxCeremonyTTL).UTC().Format(time.RFC3339), statement.Cluster,
		statement.LogKey)
}
