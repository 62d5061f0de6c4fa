package members_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// However short the policy's waiting period is, and however late the plan is carried out, a day remains.
func TestARestoreLeavesTimeToCancelADeletion(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Policy: node.Policy{DeleteWait: time.Minute.Milliseconds()}})
		createKey(t, c, "k")
		clustertest.Must(t, clustertest.DeleteAfter(t.Context(), c.Leader().Node, "k", time.Minute))
		file := clustertest.Backup(t, c)
		clustertest.Must(t, clustertest.ErrOf(c.Leader().Client().KeyUndelete(t.Context(), api.KeyRequest{Key: "k"})))
		clustertest.LoseLogs(c)
		r := must(clustertest.PlanRestore(t, c, c.Members, file, operator.Restore{AcceptLoss: true}))
		wantNote(t, r.Review(), "k@1")
		virtualtime.Sleep(time.Hour)
		clustertest.Must(t, r.Switch())

		version := clustertest.FirstVersion(c.Leader(), "k")
		if due := time.UnixMilli(version.DeleteAfter); version.State != fsm.Pending || due.Sub(r.Plan.Deadline) < 23*time.Hour {
			t.Errorf("the version is %s, and its deletion is due at %v", version.State, due)
		}
	})
}
