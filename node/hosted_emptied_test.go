package node_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A member starts with an empty data folder, and was not removed. The refusal of a reshare names this
// cause, and the commands. The member works again with its folder, or after it was removed and has joined.
func TestAReshareNamesAnEmptiedDataFolder(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
		c.Create(c.Leader(), "before", hsm.Ed25519)
		emptied := c.Follower()
		emptied.Close()
		own := emptied.Config
		clustertest.WipeMember(emptied)
		emptied.Start()
		virtualtime.Sleep(time.Minute)
		_, err := clustertest.CeremoniesOf(c.Leader().Node).OpenReshare(t.Context(), node.CeremonyOptions{})
		if err == nil {
			t.Fatal("a reshare was opened")
		}
		said := clustertest.APIOf(c.Leader().Node).ToAPIError(err)
		if said.Code != api.CodeUnavailable || !strings.Contains(said.Hint, "data directory was emptied") ||
			!strings.Contains(said.Hint, "nodectl node replace "+emptied.Name) {
			t.Errorf("%#v", said)
		}

		works := func() {
			t.Helper()
			c.AwaitDevice(emptied)
			c.CheckSign(emptied, "before")
		}
		reshare := func() {
			t.Helper()
			if row := clustertest.Reshare(t, c.Cluster, node.CeremonyOptions{}); row.Outcome != fsm.OutcomeSuccess {
				t.Fatalf("the reshare: %s: %s", row.Outcome, row.Detail)
			}
		}
		emptied.Close()
		emptied.Config = own
		emptied.Start()
		virtualtime.Sleep(time.Minute)
		works()
		reshare()

		for range 2 {
			emptied.Close()
			clustertest.WipeMember(emptied)
			emptied.Start()
			virtualtime.Sleep(time.Minute)
			clustertest.Call(c.Cluster, clustertest.Others(c.Cluster, emptied)[0], api.MemberRemove, api.MemberRemoveRequest{Node: emptied.Name}, new(api.Ack))
			clustertest.Must(t, emptied.Join(t.Context(), c.Token()))
			reshare()
			c.Provision(emptied)
			works()
		}
	})
}
