package members_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// A survivor that missed the removal of an operator and a new key learns of both from an off-site backup.
func TestARestoreCarriesOverOperatorsFromABackup(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Operators: 3, Approvals: 2})
		survivor, stolen := c.Members[0], c.Operators[2]
		survivor.Crash()
		virtualtime.Sleep(15 * time.Second)
		(&switchFixture{Cluster: c, t: t}).removeOperator(stolen)
		clustertest.MakeKey(t, c.Leader(), "payroll")
		offsite := clustertest.Backup(t, c)
		c.CrashAll(c.Members[1:]...)

		survivor.Start()
		virtualtime.Sleep(15 * time.Second)
		review := clustertest.RestoreAll(t, c, c.Members[:1], offsite, operator.Restore{AcceptLoss: true})
		wantNote(t, review, "signed changes after your cluster file")
		cluster, _ := survivor.View().Cluster()
		for _, set := range []fsm.OperatorSet{cluster.Operators, clustertest.Pinned(survivor.Node)} {
			if _, isOperator := set.Find(stolen.Public().Fingerprint()); isOperator {
				t.Errorf("the removed operator is back in set %d", set.Number)
			}
		}
		clustertest.CheckSignAt(t, survivor, "payroll")
	})
}

// A log that is still readable supplies the later changes to keys, even if the operators go back to a backup.
func TestARestoreComparesWithTheOldLog(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c, file := clustertest.StartBackedUp(t)
		clustertest.Call(c, c.Leader(), api.KeyDisable, api.KeyRequest{Key: "k-0"}, nil)
		clustertest.MakeKey(t, c.Leader(), "later")
		virtualtime.Sleep(time.Second)
		c.CrashAll()
		clustertest.LoseLog(c.Members[0].Config.Memory)

		review := clustertest.RestoreAll(t, c, c.Members, file, operator.Restore{Base: clustertest.TheBackup})
		wantNote(t, review, "later@1")
		clustertest.CheckSignAt(t, c.Members[0], "later")
		if state := clustertest.FirstVersion(c.Leader(), "k-0").State; state != fsm.Disabled {
			t.Errorf("the disabled key is %s", state)
		}
	})
}
