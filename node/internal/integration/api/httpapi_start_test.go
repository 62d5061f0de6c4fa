package api_test

import (
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestARequestAfterAStartWaitsForTheFirstElection(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	for name, snapshot := range map[string]bool{"without a state": false, "with a snapshot from before the key": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.Start(t, 1)
				m := c.Members[0]
				if snapshot {
					clustertest.Must(t, clustertest.TakeSnapshot(m.Node))
				}
				clustertest.MakeKey(t, m, "k")
				for _, ask := range []func(*clustertest.Browser) clustertest.Reply{
					func(b *clustertest.Browser) clustertest.Reply { return b.Get(m, "/v1/keys") },
					func(b *clustertest.Browser) clustertest.Reply {
						return b.Post(m, "/v1/key/sign", api.SignRequest{Key: "k", Hash: "sha256", Inputs: [][]byte{make([]byte, 32)}})
					},
				} {
					m.Restart()
					if reply := ask(clustertest.NewBrowser(t, c, c.Operators[0].Key)); reply.Status != http.StatusOK {
						t.Errorf("%s", reply.Body)
					}
				}
			})
		})
	}
}

func TestAStartWithoutAMajorityDelaysOnlyTheFirstRequests(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		m, b := c.Members[0], clustertest.NewBrowser(t, c, c.Operators[0].Key)
		c.CrashAll()
		clustertest.ForgetCommits(m)
		m.Start()
		for _, limit := range []time.Duration{2 * time.Second, 0} {
			began := time.Now()
			said := b.Get(m, "/v1/keys").APIError()
			if took := time.Since(began); took > limit || said.Hint != hints.Default(api.CodeNoQuorum) || !strings.Contains(said.Message, "the caller's key") {
				t.Errorf("after %v: %+v", took, said)
			}
		}
	})
}
