package node_test

import (
	"context"
	"fmt"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/transport"
)

// countingNetwork counts the writes to the connections that it has dialled.
type countingNetwork struct {
	transport.Network
	writes *atomic.Int64
}

func (n countingNetwork) Dial(ctx context.Context, addr string) (net.Conn, error) {
	conn, err := n.Network.Dial(ctx, addr)
	if err != nil {
		return nil, err
	}
	return countingConn{conn, n.writes}, nil
}

type countingConn struct {
	net.Conn
	writes *atomic.Int64
}

func (c countingConn) Write(p []byte) (int, error) {
	c.writes.Add(1)
	return c.Conn.Write(p)
}

func TestAnIdleClusterSendsLittleAndCommitsAtOnce(t *testing.T) {
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var writes atomic.Int64
		f := clustertest.Start(t, 3, nodetest.Options{Configure: func(m *nodetest.Member) {
			m.Config.Network = countingNetwork{m.Config.Network, &writes}
		}})
		virtualtime.Sleep(5 * time.Second)
		writes.Store(0)
		const seconds, most = 30, 50 // most are Raft's heartbeats; fewer would let shorter pauses cause elections
		virtualtime.Sleep(seconds * time.Second)
		if sent := writes.Load() / seconds; sent > most {
			t.Errorf("%d messages a second, want %d at most", sent, most)
		}
		for i := range 5 {
			name, began := fmt.Sprint("k", i), time.Now()
			f.Create(f.Leader(), name, hsm.Ed25519)
			if took := time.Since(began); took > 10*time.Millisecond {
				t.Errorf("the commit waited for %v of virtual time", took)
			}
			virtualtime.Sleep(100 * time.Millisecond)
			for _, m := range f.Members {
				if _, ok := m.View().Key(name); !ok {
					t.Errorf("%s has not learned of %s", m.Name, name)
				}
			}
			virtualtime.Sleep(1100 * time.Millisecond)
		}
	})
}
