package api_test

import (
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestAFencedNodeRefusesTransitRequests(t *testing.T) {
	run(t, 1, nodetest.Options{}, func(t *testing.T, f *transitFixture) {
		token := f.token("app", "", fsm.Random, time.Hour)
		f.want(200, token, "POST transit/random/8", "")
		clustertest.Must(t, clustertest.LocalOf(f.at.Node).Fence())
		f.want(503, token, "POST transit/random/8", "", "this node is fenced", "use the nodes of the recovered cluster")
		f.want(503, "", "POST auth/jwt/login", `{"role":"app","jwt":"x"}`, "this node is fenced")
	})
}
