package members_test

import (
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator/keybackup"
	"github.com/keycustodian/keycustodian/node/operator/keybackup/keybackuptest"
)

func TestTheKeysOfAFencedMemberAreRescuedWithoutAMajority(t *testing.T) {
	testtier.Long(t)
	runWithKey(t, 3, func(t *testing.T, c *nodetest.Cluster) {
		recovered, fenced, gone := c.Members[0], c.Members[1], c.Members[2]
		split(t, c, 1)
		clustertest.MakeKeys(t, fenced, "second", 1)
		gone.Crash()
		heal(c)
		wantFenced(t, true, fenced)
		operator := clustertest.NewBrowser(t, c, c.Operators[0].Key)
		if reply := operator.Get(fenced, "/v1/cluster/backup"); reply.Status == 200 {
			t.Fatal("a member without a majority provided a backup, in which acknowledged keys may be missing")
		}

		c.Network.Partition(fenced.Host, recovered.Host)
		clustertest.RestoreSurvivors(t, c, fenced)
		heal(c) // neither restore may fence the other's survivor
		wantFenced(t, false, recovered, fenced)
		reply := clustertest.NewBrowser(t, c, c.Operators[0].Key).Get(fenced, "/v1/cluster/backup")
		if reply.Status != 200 {
			t.Fatalf("backup: %d %s", reply.Status, reply.Body)
		}
		fenced.Crash()
		virtualtime.Sleep(time.Second)

		remote := clustertest.Dial(c, c.Operators[0], recovered)
		defer remote.Close()
		backup := reply.Body
		_, err := keybackuptest.Import(t.Context(), keybackuptest.Through(remote), backup, keybackup.Options{})
		clustertest.Must(t, err)
		clustertest.CheckSignAt(t, recovered, "second-0")
	})
}
