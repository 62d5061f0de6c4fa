package etcdraft_test

import (
	"context"
	crand "crypto/rand"
	"errors"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/raft/v3"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/etcdraft"
)

// meddler is a raft.Node that drops and loses proposals, as raft may.
type meddler struct{ raft.Node }

func (m meddler) Propose(ctx context.Context, data []byte) error {
	switch rand.IntN(6) {
	case 0:
		return raft.ErrProposalDropped
	case 1: // it comes twice, as if it were sent again
		m.Node.Propose(ctx, data)
	}
	return m.Node.Propose(ctx, data)
}

// createInTheEnd repeats a creation under one request ID until it is acknowledged.
func (g *group) createInTheEnd(h *host, name string) {
	spec := node.KeySpec{Name: name, Type: hsm.ECDSAP256}
	crand.Read(spec.RequestID[:])
	for tries := 0; ; tries++ {
		_, err := h.CreateKey(g.t.Context(), spec)
		if err == nil {
			return
		}
		if tries == 100 {
			g.t.Errorf("%s: %v", name, err)
			return
		}
	}
}

// While the lead goes round and proposals are dropped, lost and repeated, each key that is
// acknowledged exists once.
func TestLostProposals(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := startGroup(t, 3)
		for _, h := range g.hosts {
			h.meddle = func(n raft.Node) raft.Node { return meddler{n} }
			h.restart()
		}
		g.create(g.leader(), "first")
		moving, stop := context.WithCancel(t.Context())
		var moves, making sync.WaitGroup
		moves.Go(func() {
			for i := 0; moving.Err() == nil; i++ {
				leader := g.leader()
				leader.log.TransferLeadership(moving, leader.id, leader.id%3+1)
				time.Sleep(rand.N(time.Second))
			}
		})
		names := []string{"first"}
		for i := range 12 {
			name := fmt.Sprintf("key-%d", i)
			names = append(names, name)
			making.Go(func() { g.createInTheEnd(g.hosts[i%3], name) })
		}
		making.Wait()
		stop()
		moves.Wait()
		for _, name := range names {
			g.sign(name)
		}
		keys := 0
		for range g.leader().View().Keys("", "") {
			keys++
		}
		if keys != len(names) {
			t.Errorf("%d keys, want %d", keys, len(names))
		}
	})
}

// fakeNode is a raft.Node whose answers a test gives.
type fakeNode struct {
	raft.Node
	propose func(context.Context, []byte) error
	read    func(context.Context, []byte) error
}

func (f fakeNode) Propose(ctx context.Context, data []byte) error   { return f.propose(ctx, data) }
func (f fakeNode) ReadIndex(ctx context.Context, data []byte) error { return f.read(ctx, data) }

func config() *raft.Config {
	return &raft.Config{
		ID: 1, ElectionTick: 10, Storage: raft.NewMemoryStorage(), CheckQuorum: true, Logger: &raft.DefaultLogger{Logger: log.New(io.Discard, "", 0)},
	}
}

var (
	leads   = raft.Ready{SoftState: &raft.SoftState{Lead: 1, RaftState: raft.StateLeader}}
	follows = raft.Ready{SoftState: &raft.SoftState{Lead: 2, RaftState: raft.StateFollower}}
)

// What raft says of a proposal decides whether it was certainly not appended.
func TestOutcomesOfAProposal(t *testing.T) {
	for name, test := range map[string]struct {
		propose     func(l *etcdraft.Log, entry []byte) error
		notAppended bool
		index       uint64
	}{
		"dropped":          {func(*etcdraft.Log, []byte) error { return raft.ErrProposalDropped }, true, 0},
		"stopped":          {func(*etcdraft.Log, []byte) error { return raft.ErrStopped }, false, 0},
		"the lead is lost": {func(l *etcdraft.Log, _ []byte) error { l.Observe(follows); return nil }, false, 0},
		"applied": {func(l *etcdraft.Log, entry []byte) error {
			l.Applied(8, nil, nil)
			l.Applied(9, entry, "done")
			return nil
		}, false, 9},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var l *etcdraft.Log
				fake := fakeNode{propose: func(_ context.Context, entry []byte) error { return test.propose(l, entry) }}
				l, err := etcdraft.New(fake, config(), etcdraft.Options{})
				if err != nil {
					t.Fatal(err)
				}
				l.Observe(leads)
				index, result, err := l.Append(t.Context(), []byte("entry"))
				if index != test.index || (err == nil) != (test.index != 0) || errors.Is(err, node.ErrNotAppended) != test.notAppended {
					t.Errorf("%d %v %v", index, result, err)
				}
			})
		})
	}
}

// A program that does not report what it applies gets an error that says so.
func TestABarrierNamesWhatIsMissing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var l *etcdraft.Log
		confirm := false
		fake := fakeNode{read: func(_ context.Context, id []byte) error {
			if confirm {
				l.Observe(raft.Ready{ReadStates: []raft.ReadState{{Index: 7, RequestCtx: id}}})
			}
			return nil
		}}
		l, err := etcdraft.New(fake, config(), etcdraft.Options{})
		if err != nil {
			t.Fatal(err)
		}
		l.Observe(leads)
		for _, want := range []string{"no quorum", "entry 0, but the read requires 7"} {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			if err := l.Barrier(ctx); !errors.Is(err, context.DeadlineExceeded) || !strings.Contains(err.Error(), want) {
				t.Errorf("%v, want %q", err, want)
			}
			cancel()
			confirm = true
		}
		l.Applied(7, nil, nil)
		if err := l.Barrier(t.Context()); err != nil {
			t.Error(err)
		}
	})
}

// A Node that was stopped knows no members. An empty list would remove every custodian.
func TestAStoppedNode(t *testing.T) {
	c := config()
	c.HeartbeatTick, c.MaxInflightMsgs, c.MaxSizePerMsg = 1, 10, 1<<20
	l, err := etcdraft.New(raft.StartNode(c, []raft.Peer{{ID: 1}, {ID: 2}}), c, etcdraft.Options{})
	if err != nil {
		t.Fatal(err)
	}
	if members, want := l.Members(), []node.HostMember{{Name: "1", Voter: true}, {Name: "2", Voter: true}}; !slices.Equal(members, want) {
		t.Errorf("%v, want %v", members, want)
	}
	l.Observe(leads)
	l.Stop()
	if members := l.Members(); !slices.Equal(members, []node.HostMember{{}}) || l.Leader() != "" {
		t.Errorf("%v, led by %q", members, l.Leader())
	}
}

// A configuration in which the custodians would be misled is refused.
func TestRefusedConfigurations(t *testing.T) {
	for want, change := range map[string]func(*raft.Config){
		"CheckQuorum":    func(c *raft.Config) { c.CheckQuorum = false },
		"ReadOnlyOption": func(c *raft.Config) { c.ReadOnlyOption = raft.ReadOnlyLeaseBased },
	} {
		c := config()
		change(c)
		if _, err := etcdraft.New(fakeNode{}, c, etcdraft.Options{}); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%v, want %q", err, want)
		}
	}
}

// endedAt is a Storage whose last entry has this index.
type endedAt struct {
	raft.Storage
	last uint64
}

func (s endedAt) LastIndex() (uint64, error) { return s.last, nil }

// The only member of a group is confirmed as leader at once, with the index that it had saved as
// committed. Entries above it may have been acknowledged before the start: a barrier waits for them.
func TestABarrierAfterAStartAlone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var l *etcdraft.Log
		fake := fakeNode{read: func(_ context.Context, id []byte) error {
			l.Observe(raft.Ready{ReadStates: []raft.ReadState{{Index: 7, RequestCtx: id}}})
			return nil
		}}
		c := config()
		c.Storage = endedAt{last: 9}
		l, err := etcdraft.New(fake, c, etcdraft.Options{})
		if err != nil {
			t.Fatal(err)
		}
		l.Observe(leads)
		l.Applied(7, nil, nil)
		passed := make(chan error, 1)
		go func() { passed <- l.Barrier(t.Context()) }()
		synctest.Wait()
		if len(passed) > 0 {
			t.Errorf("it passes at entry 7 of 9: %v", <-passed)
			return
		}
		l.Applied(9, nil, nil)
		if err := <-passed; err != nil {
			t.Error(err)
		}
	})
}
