package api_test

import (
	"fmt"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/transport"
)

// If a request only has to be repeated, the error says so, whichever node noticed the
// reason: there is no leader, the leader has changed, or this node's disk is full.
func TestWhatIsToBeTriedAgainSaysSo(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		for name, err := range map[string]error{
			"no leader":      fmt.Errorf("node: read index: %w", &node.NotLeaderError{}),
			"another leader": fmt.Errorf("node: read index: %w", &node.NotLeaderError{Leader: node.Peer{ID: "x", Addr: "y:1"}}),
		} {
			if said := toldOf(c.Members[0].Node, err); said.Code != api.CodeNoQuorum || said.Code.Exit() != api.ExitRetry ||
				!strings.Contains(said.Hint, "try again") {
				t.Errorf("%s: %+v", name, said)
			}
		}
	})
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		stuck := c.Follower()
		stuck.Close()
		fill := onTightDisk(stuck.Config.Memory)
		stuck.Start()
		c.Eventually("it has caught up", func() bool { return stuck.View().Index() == c.Leader().View().Index() })
		fill(true)
		clustertest.MakeKey(t, c.Leader(), "k") // a full disk is noticed only when something is written
		b := clustertest.NewBrowser(t, c, c.Operators[0].Key)
		c.Eventually("its disk is full", func() bool { return clustertest.StatusOnSocket(t.Context(), stuck.Node).Node.State == api.StateUnready })
		refused := b.Post(stuck, "/v1/keys", api.KeyCreateRequest{Name: "k2", Type: "aes-256"})
		clustertest.WantCode(t, refused, api.CodeNoQuorum)
		if said := refused.APIError(); !strings.Contains(said.Message, "cannot be written") || !strings.Contains(said.Hint, "free disk space") {
			t.Errorf("%+v", said)
		}
		fill(false)
	})
}

// If a node cannot store which slots of its device it uses, the error says to try another node.
func TestSlotsThatCannotBeReservedAreToBeTriedElsewhere(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		m := c.Members[0]
		clustertest.OnChange(m.Config.Memory, func(name string) error {
			if name == "slots" {
				return syscall.ENOSPC
			}
			return nil
		})
		refused := clustertest.NewBrowser(t, c, c.Operators[0].Key).Post(m, "/v1/keys", api.KeyCreateRequest{Name: "k", Type: "ecdsa-p256"})
		clustertest.WantCode(t, refused, api.CodeNoQuorum)
		if said := refused.APIError(); !strings.Contains(said.Message, syscall.ENOSPC.Error()) || !strings.Contains(said.Hint, "free disk space") {
			t.Errorf("%+v", said)
		}
	})
}

// toldOf returns what a caller of the API gets for an error that another node returned to this one.
func toldOf(n *node.Node, err error) *api.Error {
	remote := &transport.RemoteError{Code: "internal", Message: err.Error()}
	if coded, ok := local.ToWireError(err).(interface{ ErrorCode() string }); ok {
		remote.Code = coded.ErrorCode()
	}
	return clustertest.APIOf(n).ToAPIError(local.FromWireError(remote))
}
