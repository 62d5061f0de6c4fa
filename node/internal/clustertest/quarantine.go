package clustertest

import (
	"slices"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// QuarantineAt leaves a new key only in the quarantine of some members, which must be a majority. It creates the key
// while the other members are down, and restores an earlier backup.
func QuarantineAt(t *testing.T, c *nodetest.Cluster, key node.KeySpec, holders ...*nodetest.Member) {
	t.Helper()
	backup := Backup(t, c)
	for _, m := range c.Members {
		if !slices.Contains(holders, m) {
			m.Crash()
		}
	}
	virtualtime.Sleep(15 * time.Second)
	_, err := c.Leader().CreateKey(t.Context(), key)
	Must(t, err)
	AwaitCopies(t, c, c.Leader(), len(holders), key.Name)
	LoseLogs(c)
	RestoreAll(t, c, c.Members, backup, operator.Restore{AcceptLoss: true})
	virtualtime.Sleep(15 * time.Second)
}
