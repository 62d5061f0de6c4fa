package members_test

import (
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/transport"
)

// slowNetwork receives 5,000 bytes a second on each accepted connection, after enough for a handshake.
type slowNetwork struct{ transport.Network }

func (n slowNetwork) Listen(addr string) (net.Listener, error) {
	listener, err := n.Network.Listen(addr)
	return slowListener{listener}, err
}

type slowListener struct{ net.Listener }

func (l slowListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	return &slowConn{Conn: conn}, err
}

type slowConn struct {
	net.Conn
	read int
}

func (c *slowConn) Read(into []byte) (int, error) {
	n, err := c.Conn.Read(into[:min(len(into), 1000)])
	if c.read += n; c.read > 8000 {
		<-time.After(time.Duration(n) * time.Second / 5000)
	}
	return n, err
}

// The snapshot takes longer than Raft allows, and longer than the member believes what others said of its sender.
func TestAMemberGetsASlowSnapshotFromALeaderThatJoinedMeanwhile(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		away := c.Follower()
		clustertest.Must(t, clustertest.TakeSnapshot(away.Node))
		away.Close()
		clustertest.MakeKeys(t, c.Leader(), "k", 400)
		leader := c.Add()
		virtualtime.Sleep(5 * time.Second)
		compacted := leader.View().Index() - 1
		clustertest.Must(t, clustertest.TakeSnapshot(leader.Node))
		leader.Close()
		clustertest.Must(t, clustertest.LogOf(leader.Config.Memory).Log.DeleteRange(1, compacted))
		leader.Start()
		for c.Leader() != leader {
			c.Leader().Restart()
		}

		away.Config.Network = slowNetwork{away.Config.Network}
		away.Start()
		virtualtime.Sleep(45 * time.Second)
		sender, _ := leader.View().Member(leader.ID())
		for range 3000 { // a check of the connections at any of these moments would cut the snapshot off
			if virtualtime.Sleep(10 * time.Millisecond); !clustertest.MembersOf(away.Node).Directory.IsMember(transport.Fingerprint(sender.Fingerprint)) {
				t.Error("for a moment, the sender counts as a stranger")
			}
		}
		for _, m := range c.Members {
			_, warning := clustertest.StatusOn(c, m, api.TopicSnapshot)
			if !strings.Contains(warning, away.Name+" is receiving a snapshot") || strings.Contains(warning, "attempt") {
				t.Errorf("%s says %q", m.Name, warning)
			}
		}
		said := clustertest.NewBrowser(t, c, nodetest.NewOperator("unknown").Key).Get(away, "/v1/keys").APIError()
		if !strings.Contains(said.Hint, "catching up") {
			t.Errorf("a caller whom the member does not know is told %+v", said)
		}
		virtualtime.Sleep(time.Minute)
		if _, warning := clustertest.StatusOn(c, leader, api.TopicSnapshot); away.View().Index() < compacted || away.Err() != nil || warning != "" {
			t.Errorf("the member is at entry %d of %d: %v, %q", away.View().Index(), compacted, away.Err(), warning)
		}
		away.Close()
		virtualtime.Sleep(time.Second) // for its last reads
	})
}
