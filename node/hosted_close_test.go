package node_test

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// Close waits until the host's Raft has answered the node's requests. A goroutine that
// waits for a Raft which was shut down waits forever, and this test would not end.
func TestCloseAwaitsTheHostsRaft(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Hosted: true, Blank: true})
		m := c.Members[0]
		m.Close()
		m.Embedder.Slow = 100 * time.Millisecond
		m.Start()
		leader := c.Leader()
		operator := c.Operators[0].Public().Fingerprint()
		for i := range byte(8) {
			token := &fsm.TokenCreate{Fingerprint: dkek.Fingerprint{i}, Name: fmt.Sprint(i), Expires: leader.Now().Add(time.Hour).UnixMilli()}
			go leader.ProposeAs(t.Context(), operator, token)
			virtualtime.Sleep(10 * time.Millisecond)
		}
	})
}
