package members_test

import (
	"context"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// moves changes the addresses of members.
type moves struct {
	t *testing.T
	c *nodetest.Cluster
}

func (m moves) stop(members ...int) {
	for _, i := range members {
		m.c.Members[i].Close()
	}
}

func (m moves) start(members ...int) {
	for _, i := range members {
		m.c.Members[i].Start()
	}
}

// move gives a stopped member the address of a host, on port 7400.
func (m moves) move(member int, host string) {
	moved := m.c.Members[member]
	moved.Host = host
	moved.Config.Listen, moved.Config.Advertise, moved.Config.Network = host+":7400", "", m.c.Network.Host(host)
}

// serves waits until every member is listed with its current address, and makes a key at each.
func (m moves) serves(name string) {
	m.t.Helper()
	for _, member := range m.c.Members {
		m.c.Eventually(member.Name+" is listed where it is", func() bool {
			for _, by := range m.c.Members {
				if row, ok := by.View().Member(member.ID()); !ok || row.Addr != member.Addr() {
					return false
				}
			}
			return true
		})
	}
	for _, member := range m.c.Members {
		clustertest.MakeKey(m.t, member, name+"-"+member.Name)
	}
}

// given tells a member the current address of another one.
func (m moves) given(to, of int) {
	m.t.Helper()
	found, err := clustertest.MembersOf(m.c.Members[to].Node).Reconnect(m.t.Context(), m.c.Members[of].Addr())
	if err != nil || found != m.c.Members[of].ID() {
		m.t.Fatalf("%s does not meet %s: %v, %v", m.c.Members[to].Name, m.c.Members[of].Name, found, err)
	}
}

// noAddressRace skips a test under the race detector. hashicorp/raft (up to 1.8.0) reads the
// address of a peer without its lock when it logs that an entry was not sent, and in
// these tests addresses change.
func noAddressRace(t *testing.T) {
	t.Helper()
	if clustertest.UnderRace {
		t.Skip("hashicorp/raft has a data race where a peer's address changes")
	}
}

// Members can stop, move and start in any order. They find each other again if one of
// them reaches another, or is given one current address.
func TestMembersThatMovedFindEachOther(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	noAddressRace(t)
	for name, order := range map[string]func(moves){
		"one returns elsewhere": func(m moves) {
			m.stop(0)
			m.move(0, "127.0.7.0")
			m.start(0)
		},
		"two exchange their addresses": func(m moves) {
			m.stop(0, 1)
			m.move(0, "127.0.0.2")
			m.move(1, "127.0.0.1")
			m.start(0, 1)
		},
		"two exchange their addresses while all are down": func(m moves) {
			m.stop(0, 1, 2)
			m.move(0, "127.0.0.2")
			m.move(1, "127.0.0.1")
			m.start(0, 1, 2)
		},
		"two exchange their addresses while the third is down": func(m moves) {
			m.stop(0, 1, 2)
			m.move(0, "127.0.0.2")
			m.move(1, "127.0.0.1")
			m.start(0, 1)
			time.Sleep(20 * time.Second)
			clustertest.MakeKey(m.t, m.c.Members[0], "without-the-third")
			m.start(2)
		},
		"three addresses go round": func(m moves) {
			m.stop(0, 1, 2)
			m.move(0, "127.0.0.2")
			m.move(1, "127.0.0.3")
			m.move(2, "127.0.0.1")
			m.start(0, 1, 2)
		},
		"one takes the former address of another": func(m moves) {
			m.stop(0, 1)
			m.move(0, "127.0.7.0")
			m.move(1, "127.0.0.1")
			m.start(1)
			time.Sleep(20 * time.Second)
			m.start(0)
		},
		"two move while all are down": func(m moves) {
			m.stop(0, 1, 2)
			m.move(0, "127.0.7.0")
			m.move(1, "127.0.7.1")
			m.start(0, 1, 2)
		},
		"one returns after the others have moved": func(m moves) {
			m.stop(2)
			m.stop(0)
			m.move(0, "127.0.7.0")
			m.start(0)
			time.Sleep(20 * time.Second)
			m.stop(1)
			m.move(1, "127.0.7.1")
			m.start(1)
			time.Sleep(20 * time.Second)
			m.start(2)
		},
		"all have moved, and one address is given to each that is alone": func(m moves) {
			m.stop(0, 1, 2)
			m.move(0, "127.0.7.0")
			m.move(1, "127.0.7.1")
			m.move(2, "127.0.7.2")
			m.start(0, 1, 2)
			time.Sleep(20 * time.Second)
			m.given(0, 1)
			m.given(2, 0)
			m.given(2, 0) // a repetition changes nothing
		},
		"all have moved, and one address is configured": func(m moves) {
			m.stop(0, 1, 2)
			m.move(0, "127.0.7.0")
			m.move(1, "127.0.7.1")
			m.move(2, "127.0.7.2")
			for _, member := range m.c.Members {
				member.Config.Peers = []string{"127.0.0.9:7400", "127.0.7.1:7400"}
			}
			m.start(0, 1, 2)
		},
		"one returns elsewhere after the others have moved": func(m moves) {
			m.stop(2)
			m.stop(0)
			m.move(0, "127.0.7.0")
			m.start(0)
			time.Sleep(20 * time.Second)
			m.stop(1)
			m.move(1, "127.0.7.1")
			m.start(1)
			time.Sleep(20 * time.Second)
			m.move(2, "127.0.7.2")
			m.start(2)
			time.Sleep(20 * time.Second)
			m.given(2, 1)
		},
		"all move away and back": func(m moves) {
			m.stop(0, 1, 2)
			m.move(0, "127.0.7.0")
			m.move(1, "127.0.7.1")
			m.start(0, 1, 2)
			time.Sleep(20 * time.Second)
			m.stop(0, 1, 2)
			m.move(0, "127.0.0.1")
			m.move(1, "127.0.0.2")
			m.start(0, 1, 2)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.Start(t, 3)
				m := moves{t, c}
				order(m)
				m.serves("after")
			})
		})
	}
}

// Each member announces its own address. No member is trusted about the address of another one.
func TestAMemberSaysOnlyWhereItIsItself(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		liar, asked, victim := c.Members[0], c.Members[1], c.Members[2]
		if believed, err := saysIsAt(t.Context(), liar.Node, asked.ID(), victim.ID(), "127.0.9.9:7400"); err != nil || believed ||
			looksAt(asked.Node, victim.ID(), "127.0.9.9:7400") {
			t.Errorf("about another member: %v, %v", believed, err)
		}
		if believed, err := saysIsAt(t.Context(), liar.Node, asked.ID(), liar.ID(), "127.0.9.9:7400"); err != nil || !believed {
			t.Errorf("about itself: %v, %v", believed, err)
		}
	})
}

// A member that has missed a removal still sends the removed node its own statement. That node must not answer each
// copy with a new statement and another exchange.
func TestARemovedNodeDoesNotExchangeAddressesInALoop(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const maxReadings = 2000 // signing a statement reads the clock
		var readings [4]atomic.Int64
		var isCounting atomic.Bool
		c := nodetest.StartWith(t, 4, nodetest.Options{Blank: true, Now: func(member int) time.Time {
			if isCounting.Load() && readings[member].Add(1) > maxReadings {
				time.Sleep(time.Second) // a loop would otherwise keep the virtual clock from advancing
			}
			return time.Now()
		}})
		time.Sleep(3 * time.Second)
		leader := slices.Index(c.Members, c.Leader())
		stale, others := (leader+1)%4, []int{(leader + 2) % 4, (leader + 3) % 4}
		m := moves{t, c}
		m.stop(stale)
		clustertest.Must(t, clustertest.MembersOf(c.Members[leader].Node).Leave(t.Context(), ""))
		m.stop(others...)

		isCounting.Store(true)
		m.start(stale)
		time.Sleep(15 * time.Second)
		isCounting.Store(false)
		if count := readings[leader].Load(); count > maxReadings {
			t.Errorf("the removed node read its clock %d times", count)
		}
	})
}

// saysIsAt tells another member, with a statement signed by this node, that a member is
// at an address. It reports whether the other member accepts that.
func saysIsAt(ctx context.Context, n *node.Node, to, of dkek.NodeID, addr string) (bool, error) {
	own := clustertest.LocalOf(n).CurrentKey()
	signed, err := fsm.SignStatement(own.Signer, fsm.DomainAddress, &members.AddressStatement{Cluster: n.Cluster(), Node: of, Addr: addr, Sequence: 1 << 62})
	if err != nil {
		return false, err
	}
	var answer members.AddressList
	if err := clustertest.LocalOf(n).CallMember(ctx, to, members.MethodExchangeAddresses,
		members.AddressList{Statements: []members.SignedAddress{{Signed: signed, PublicKey: own.SPKI}}}, &answer); err != nil {
		return false, err
	}
	return slices.ContainsFunc(answer.Statements, func(s members.SignedAddress) bool { return slices.Equal(s.Signed.Statement, signed.Statement) }), nil
}
