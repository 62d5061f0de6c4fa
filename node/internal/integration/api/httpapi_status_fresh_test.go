package api_test

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// Status includes what was just done through another node. Otherwise it could recommend
// something that has just been done.
func TestStatusIsFresh(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.AwaitDevices(c)
		b, leader := clustertest.NewBrowser(t, c, c.Operators[0].Key), c.Leader()
		for i := range 4 {
			clustertest.MakeKey(t, leader, fmt.Sprintf("k%d", i))
			for _, m := range c.Members {
				reply := b.Get(m, "/v1/status")
				if st := clustertest.Decode[api.Status](t, reply); st.Keys.Keys != i+1 || st.StateAgeSeconds != 0 ||
					reply.Header.Get(api.HeaderStateAge) != "0" {
					t.Errorf("%s counts %d keys of %d, %v s old", m.Name, st.Keys.Keys, i+1, st.StateAgeSeconds)
				}
			}
		}
	})
}

// A caller who gives up while the others are asked does not make them unreachable.
func TestAnInterruptedQuestionMarksNobody(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		n := clustertest.LocalOf(c.Members[0].Node)
		gone, cancel := context.WithCancel(t.Context())
		cancel()
		for range 100 { // the last answers must be old enough
			virtualtime.Sleep(100 * time.Millisecond)
			if n.RefreshReports(gone, n.View()); !n.IsReachable(c.Members[1].ID()) {
				t.Fatal("a member that runs is unreachable")
			}
		}
	})
}
