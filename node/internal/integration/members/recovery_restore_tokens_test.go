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

func TestARestorePlanListsTheTokensThatComeBack(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		m, cluster := c.Members[0], c.Members[0].Cluster()
		for name, seconds := range map[string]int64{"unseal": 0, "removed": 3600} {
			clustertest.Call(c, m, api.ClientAdd, api.ClientAddRequest{
				Name: name, Role: api.User, Prefixes: []string{""}, Verbs: []api.Verb{api.VerbSign},
				Auth: api.AuthToken, Fingerprint: fsm.TokenFingerprint(cluster, name).String(), ValidForSeconds: seconds,
			}, nil)
		}
		file := clustertest.Backup(t, c)
		clustertest.Call(c, m, api.ClientRemove, api.ClientRemoveRequest{Client: "removed"}, nil)
		virtualtime.Sleep(2 * time.Second)
		clustertest.LoseLogs(c)
		review := clustertest.RestoreAll(t, c, c.Members, file, operator.Restore{AcceptLoss: true, Reinstate: []string{"removed"}})
		wantNote(t, review, "client: unseal")
		wantNote(t, review, "client: removed")
	})
}
