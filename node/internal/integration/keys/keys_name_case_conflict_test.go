package keys_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// A rule of a later time can come back beside a key of another spelling. Here that key is from an earlier restore.
func TestAPinnedRuleStopsAKeyOfAnotherSpelling(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		r := ruled{nodetest.StartWith(t, 3, nodetest.Options{Operators: 4}), t}
		restore := func(file []byte) {
			virtualtime.Sleep(5 * time.Second)
			clustertest.LoseLogs(r.Cluster)
			clustertest.RestoreAll(t, r.Cluster, r.Members, file, operator.Restore{AcceptLoss: true})
			virtualtime.Sleep(30 * time.Second)
		}
		without := clustertest.Backup(t, r.Cluster)
		r.create("db/Root", hsm.ECDSAP256)
		clustertest.CheckSignAt(t, r.Leader(), "db/Root")
		with := clustertest.Backup(t, r.Cluster)
		restore(without)
		r.setRule("db/root")
		restore(with)
		q := api.SignRequest{Key: "db/Root", Hash: "sha256", Inputs: [][]byte{make([]byte, 32)}}
		_, err := r.Client().Do(t.Context(), api.KeySign, q, nil)
		if err == nil || !strings.Contains(err.Error(), "differs only in case") {
			t.Fatalf("a signature without approvals: %v", err)
		}
	})
}
