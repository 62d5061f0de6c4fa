package members_test

import (
	"errors"
	"net"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A copy of a data folder that is started while the original node runs is refused before
// it votes, wherever it runs. The original continues.
func TestACopyBesideTheRunningNodeIsRefused(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	for _, c := range []struct {
		name     string
		addr     string // the address of the copy
		peersSay bool   // the copy cannot reach the node
	}{
		{"at another port", "127.0.0.2:7500", false},
		{"on another machine", "127.0.0.99:7400", false},
		{"on a machine that does not reach the node", "127.0.0.99:7400", true},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cluster := nodetest.Start(t, 3)
				m := cluster.Members[1]
				host, _, err := net.SplitHostPort(c.addr)
				if err != nil {
					t.Fatal(err)
				}
				config := m.Config
				config.Memory, config.Listen, config.Network = copyMemory(t, m.Config.Memory), c.addr, cluster.Network.Host(host)
				config.Advertise = ""
				if c.peersSay {
					cluster.Network.Partition(host, m.Host)
				}
				opened, err := node.Open(t.Context(), config)
				var refused *node.RunningTwiceError
				if !errors.As(err, &refused) {
					if err == nil {
						opened.Close(t.Context())
					}
					t.Fatalf("the copy started: %v", err)
				}
				said := slices.ContainsFunc(cluster.Members, func(o *nodetest.Member) bool { return o != m && o.Addr() == refused.Peer })
				if refused.Addr != m.Addr() || said != c.peersSay {
					t.Errorf("the error does not say which process answers, and where: %+v", refused)
				}
				for _, o := range cluster.Members {
					if looksAt(o.Node, m.ID(), c.addr) {
						t.Errorf("%s looks for the node where the copy was", o.Name)
					}
				}
				virtualtime.Sleep(10 * time.Second)
				clustertest.MakeKeys(t, m, "k", 1)
				running(t, cluster)
			})
		})
	}
}

// A node that was killed can start again, at its old address or at another one, because
// no process answers for it any more.
func TestAKilledNodeStartsAgain(t *testing.T) {
	t.Parallel()
	noAddressRace(t)
	clustertest.NeedsOwnRaft(t) // a host announces its new address itself
	synctest.Test(t, func(t *testing.T) {
		cluster := nodetest.Start(t, 3)
		m := cluster.Follower()
		m.Restart()
		m.Crash()
		cluster.Network.Hang(m.Host) // the machine is switched off
		m.Host = "127.0.0.99"
		m.Config.Listen, m.Config.Advertise, m.Config.Network = m.Host+":7400", "", cluster.Network.Host(m.Host)
		m.Start()
		cluster.Eventually("the others know its new address", func() bool {
			row, _ := cluster.Leader().View().Member(m.ID())
			return row.Addr == m.Addr()
		})
		virtualtime.Sleep(10 * time.Second)
		running(t, cluster)
	})
}
