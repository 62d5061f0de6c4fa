package node_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A member starts with an empty data folder, and was not removed. The refusal of a reshare names this
// cause, and the commands.
func TestAReshareNamesAnEmptiedDataFolder(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Hosted: true})
		emptied := c.Follower()
		emptied.Close()
		emptied.Config.Memory = &node.Memory{}
		emptied.NewDevice()
		emptied.Start()
		time.Sleep(time.Minute)
		_, err := c.Leader().OpenReshare(t.Context(), node.CeremonyOptions{})
		if err == nil {
			t.Fatal("a reshare was opened")
		}
		said := c.Leader().Explain(err).(*api.Error)
		if said.Code != api.CodeUnavailable || !strings.Contains(said.Hint, "data folder was emptied") ||
			!strings.Contains(said.Hint, "nodectl cluster remove "+emptied.Name) {
			t.Errorf("%#v", said)
		}
	})
}
