package members_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A plan that is past half of its deletion wait is carried out only to join a member that runs with it.
// A query that ends because the context has expired does not show such a member.
func TestAStaleRestorePlanNeedsARunningMember(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		early, late := c.Members[0], c.Members[1]
		createKey(t, c, "k")
		clustertest.Must(t, c.Leader().DeleteKey(t.Context(), "k", time.Hour))
		file := clustertest.Backup(t, c)
		clustertest.LoseLogs(c)
		options := node.RestoreOptions{AcceptLoss: true, Known: clustertest.MaxKnownIndex(t, c, c.Members)}
		plan := must(clustertest.PlanRestore(t, c, early, file, options))
		approvals := clustertest.SignedBy(t, plan, c.Operators...)
		clustertest.Must(t, clustertest.Restore(t, c, early, file, plan, approvals))
		virtualtime.Sleep(fsm.DefaultDeleteWait)

		// The partition makes each round of queries last until its timeout.
		c.Network.Partition(late.Host, early.Host)
		start := time.Now()
		must(clustertest.PlanRestore(t, c, late, file, options))
		round := time.Since(start)
		for _, timeout := range []time.Duration{round / 2, round * 3 / 2} {
			s := clustertest.OpenStopped(t, c, late)
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			err := s.Restore(ctx, plan, approvals, clustertest.ReadBackup(t, file))
			cancel()
			clustertest.Must(t, s.Close())
			if err == nil {
				t.Fatalf("with a timeout of %v, the stale plan was carried out", timeout)
			}
		}
		c.Network.HealAll()
		err := clustertest.Restore(t, c, late, file, plan, approvals)
		if !strings.Contains(fmt.Sprint(err), "too little time") {
			t.Fatalf("while no member runs: %v", err)
		}

		early.Start()
		clustertest.Must(t, clustertest.Restore(t, c, late, file, plan, approvals))
	})
}
