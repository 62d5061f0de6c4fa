package etcdraft_test

import (
	"crypto"
	"crypto/sha256"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
)

func (g *group) create(h *host, name string) {
	g.t.Helper()
	if _, err := h.CreateKey(g.t.Context(), node.KeySpec{Name: name, Type: hsm.ECDSAP256}); err != nil {
		g.t.Fatalf("%s: create key: %v", nameOf(h.id), err)
	}
}

// sign makes each running member sign with a key, as soon as it knows it.
func (g *group) sign(name string) {
	g.t.Helper()
	digest := sha256.Sum256([]byte(name))
	for _, h := range g.hosts {
		if h.stop == nil {
			continue
		}
		key, err := h.Key(g.t.Context(), name)
		if err == nil {
			_, err = key.WithContext(g.t.Context()).Sign(nil, digest[:], crypto.SHA256)
		}
		if err != nil {
			g.t.Errorf("%s: sign: %v", nameOf(h.id), err)
		}
	}
}

func (g *group) leader() *host {
	g.t.Helper()
	leader := g.Leader().Node
	for _, h := range g.hosts {
		if h.Node == leader {
			return h
		}
	}
	g.t.Fatal("an unknown member leads")
	return nil
}

func (g *group) follower() *host {
	g.t.Helper()
	leader := g.leader()
	for _, h := range g.hosts {
		if h != leader && h.stop != nil {
			return h
		}
	}
	g.t.Fatal("there is no follower")
	return nil
}

// The custodians use the program's log. While they are idle they add nothing to it.
func TestCustodiansOnEtcdRaft(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := startGroup(t, 3)
		g.create(g.follower(), "k")
		g.sign("k")
		time.Sleep(time.Minute)
		last := g.leader().log.LastIndex()
		time.Sleep(3 * time.Minute)
		g.sign("k")
		if now := g.leader().log.LastIndex(); now != last {
			t.Errorf("%d entries in three minutes without a change", now-last)
		}
	})
}

// A leader that is cut off knows within seconds that it leads no longer. The others go on.
func TestALeaderThatIsCutOff(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := startGroup(t, 3)
		cut := g.leader()
		g.isolate(cut, true)
		start := time.Now()
		if _, _, err := cut.log.Append(t.Context(), []byte("x")); err == nil || errors.Is(err, node.ErrNotAppended) {
			t.Errorf("an entry of a leader without a majority: %v, which is not an unknown outcome", err)
		}
		if took := time.Since(start); took > 3*electionTick*tickTime || cut.log.Leader() != "" {
			t.Errorf("after %v it still says that %q leads", took, cut.log.Leader())
		}
		if _, _, err := cut.log.Append(t.Context(), []byte("x")); !errors.Is(err, node.ErrNotAppended) {
			t.Errorf("an entry of a member that does not lead: %v", err)
		}
		if err := cut.log.Barrier(t.Context()); err == nil {
			t.Error("a barrier at a member that does not lead")
		}
		g.create(g.leader(), "k")
		g.isolate(cut, false)
		g.Eventually("it has a leader again", func() bool { return cut.log.Leader() != "" })
		g.sign("k")
	})
}

// A restart and a member that fell behind go on from a snapshot, which has a section of the
// custodians.
func TestSnapshots(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := startGroup(t, 3)
		g.create(g.leader(), "before")
		behind := g.follower()
		behind.end()
		g.create(g.leader(), "since")
		g.sign("since") // also at the follower, which has then applied it
		for _, h := range g.hosts {
			if h != behind {
				h.snapshot()
				h.restart()
			}
		}
		g.create(g.leader(), "after")
		behind.start(nil)
		for _, name := range []string{"before", "since", "after"} {
			g.sign(name)
		}
		if first, err := behind.storage.FirstIndex(); err != nil || first < 10 {
			t.Errorf("it got entries from %d, and no snapshot: %v", first, err)
		}
	})
}
