package members_test

import (
	"context"
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// use lets a member's own program sign and create keys until it is stopped. It fails the
// test at the first refusal.
func use(t *testing.T, m *nodetest.Member, key *node.Key) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var busy sync.WaitGroup
	digest := sha256.Sum256([]byte("load"))
	busy.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			if _, err := key.Sign(rand.Reader, digest[:], crypto.SHA256); err != nil {
				t.Errorf("%s: sign: %v", m.Name, err)
			}
			if _, err := m.CreateKey(t.Context(), node.KeySpec{Name: fmt.Sprintf("%s-%d", m.Name, i), Type: hsm.ECDSAP256}); err != nil {
				t.Errorf("%s: create: %v", m.Name, err)
			}
			time.Sleep(250 * time.Millisecond)
		}
	})
	return func() { cancel(); busy.Wait() }
}

// Every node's key is rotated, one after the other, while all nodes work. Shares can
// still be gathered, proven and dealt.
func TestRotateEveryNodesKey(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{})
		clustertest.AwaitDevices(c)
		clustertest.MakeKey(t, c.Leader(), "key")
		var stops []func()
		for _, m := range c.Members {
			key, err := m.Key(t.Context(), "key")
			if err != nil {
				t.Fatal(err)
			}
			stops = append(stops, use(t, m, key))
		}
		for range 2 {
			for _, m := range c.Members {
				clustertest.RotateKey(c, m)
			}
		}
		for _, stop := range stops {
			stop()
		}
		target := clustertest.BlankDevice(c, c.Follower())
		id := clustertest.OpenProvision(t, c.Leader(), node.CeremonyOptions{Node: target.ID()})
		c.Approve(id, 1)
		c.Done(id)
		drilled, err := clustertest.CeremoniesOf(c.Leader().Node).OpenDrill(t.Context(), node.CeremonyOptions{})
		if err != nil {
			t.Fatal(err)
		}
		c.Approve(drilled.ID, 1)
		c.Done(drilled.ID)
		id = clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
		c.Approve(id, 1)
		c.Done(id)
		row := clustertest.AwaitProven(t, c, 2)
		clustertest.AwaitOnlyShares(c, row)
		for _, m := range c.Members {
			clustertest.RotateKey(c, m)
			m.Restart()
		}
		c.Leader()
		clustertest.MakeKey(t, c.Members[0], "after")
	})
}

// A thief with the former key is treated as a stranger.
func TestFormerKeyOpensNothing(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		victim := c.Follower()
		stolen := victim.Fingerprint()
		clustertest.RotateKey(c, victim)
		for _, m := range c.Members {
			if letsIn(m.Node, stolen) {
				t.Errorf("%s accepts the former key of %s", m.Name, victim.Name)
			}
			if _, err := clustertest.CallerOf(m.Node, stolen); err == nil {
				t.Errorf("%s knows the former key of %s", m.Name, victim.Name)
			}
			if m != victim {
				m.Restart()
				if letsIn(m.Node, stolen) {
					t.Errorf("%s accepts it after a restart", m.Name)
				}
			}
		}
		if err := rotateBack(t.Context(), victim.Node, stolen); !errors.Is(err, fsm.Exists) && !errors.Is(err, fsm.NotAllowed) {
			t.Errorf("back to the former key: %v", err)
		}
	})
}

// There are only two nodes, so a node learns about the change of the other one's key from
// that node itself, under its old or its new key.
func TestRotateOfTwo(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 2, nodetest.Options{Blank: true})
		for range 3 {
			for _, m := range c.Members {
				clustertest.RotateKey(c, m)
			}
		}
		for _, m := range c.Members {
			m.Restart()
		}
		c.Leader()
		clustertest.RotateKey(c, c.Follower())
	})
}

// A member was away while the keys of the others were rotated. It learns about that when
// it comes back. Until then the others keep their former keys and cannot rotate again.
func TestRotateWhileAMemberIsAway(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		away := c.Follower()
		away.Crash()
		var others []*nodetest.Member
		for _, m := range c.Members {
			if m != away {
				others = append(others, m)
			}
		}
		for _, m := range others {
			if _, err := clustertest.MembersOf(m.Node).RotateNodeKey(t.Context()); err != nil {
				t.Fatal(err)
			}
		}
		virtualtime.Sleep(10 * time.Second)
		for _, m := range others {
			if clustertest.NodeKeyCount(m.Node) != 2 {
				t.Errorf("%s has %d keys while %s does not know the new one", m.Name, clustertest.NodeKeyCount(m.Node), away.Name)
			}
			if _, err := clustertest.MembersOf(m.Node).RotateNodeKey(t.Context()); !errors.Is(err, fsm.WrongState) {
				t.Errorf("%s rotates its key again: %v", m.Name, err)
			}
			next := secret.Random(secret.KeySize) // the reseal must keep both keys
			if err := m.Reseal(t.Context(), m.Seal, next); err != nil {
				t.Fatal(err)
			}
			m.Seal, m.Config.Seal = next, secret.StaticSource(next)
			m.Restart()
		}
		away.Start()
		for _, m := range others {
			clustertest.AwaitNodeKey(c, m)
		}
		clustertest.RotateKey(c, away)
	})
}

// The points at which a rotation can die: see the table of crash points.
func TestRotationIsFinishedAfterACrash(t *testing.T) {
	t.Parallel()
	for _, point := range []string{"next key written", "rotation committed"} {
		t.Run(point, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
				m := c.Follower()
				old := m.Fingerprint()
				s := clustertest.HoldAt(m, point)
				go clustertest.MembersOf(m.Node).RotateNodeKey(contextOf(m.Node))
				s.Kill(c, m)
				c.Eventually("the key is rotated", func() bool { return m.Fingerprint() != old })
				clustertest.AwaitNodeKey(c, m)
				if letsIn(m.Node, old) {
					t.Error("the old key is accepted")
				}
			})
		})
	}
}

// A refused rotation changes nothing, and can be repeated later.
func TestRotationWaitsForCeremonies(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{})
		clustertest.AwaitDevices(c)
		m := c.Follower()
		old := m.Fingerprint()
		id := clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
		if _, err := clustertest.MembersOf(m.Node).RotateNodeKey(t.Context()); !errors.Is(err, fsm.WrongState) {
			t.Errorf("rotated amid a ceremony: %v", err)
		}
		if m.Fingerprint() != old || clustertest.NodeKeyCount(m.Node) != 1 {
			t.Errorf("the refused rotation left %d keys", clustertest.NodeKeyCount(m.Node))
		}
		c.Approve(id, 1)
		c.Done(id)
		clustertest.RotateKey(c, m)
	})
}

// The state remembers changes of members for a limited time only. After that, a holder's
// current key may not be traceable to the key in the sharing, and the holder can give no
// share to a device. Status warns before a device needs it, and a reshare solves it.
func TestAHolderThatCannotBeFollowedMakesAReshareDue(t *testing.T) {
	t.Parallel()
	if clustertest.UnderRace {
		t.Skip("forges the state of running nodes: see clustertest.UnderRace")
	}
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.AwaitDevices(c)
		holder := c.Follower()
		fresh, err := clustertest.MembersOf(holder.Node).RotateNodeKey(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		due := func() string { return clustertest.StatusOnSocket(t.Context(), c.Leader().Node).DKEK.ReshareDue }
		c.Eventually("everybody knows the new key", func() bool {
			for _, m := range c.Members {
				if row, ok := m.View().Member(holder.ID()); !ok || row.Fingerprint != fresh {
					return false
				}
			}
			return true
		})
		if due() != "" {
			t.Fatalf("a reshare is due after a rotation: %s", due())
		}
		for _, m := range c.Members {
			for change := range m.View().MemberChanges(0) {
				if change.Node == holder.ID() {
					change.Node = dkek.NodeID{1} // as if the change was forgotten
				}
			}
		}
		if !strings.Contains(due(), holder.Name) {
			t.Errorf("for a holder whose key cannot be traced, status says %q", due())
		}
		id := clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
		c.Approve(id, 1)
		c.Done(id)
		clustertest.AwaitProven(t, c, 2)
		if due() != "" {
			t.Errorf("after a reshare another is due: %s", due())
		}
	})
}

// contextOf returns a context that ends with the node.
func contextOf(n *node.Node) context.Context { return clustertest.LocalOf(n).Context() }

// rotateBack proposes a change to a key that the node had before.
func rotateBack(ctx context.Context, n *node.Node, to dkek.Fingerprint) error {
	who := clustertest.LocalOf(n).Identity()
	i := slices.IndexFunc(who.PastPublicKeys, func(public []byte) bool { return fsm.FingerprintOf(public) == to })
	signed, err := fsm.SignStatement(who.Key.Signer, fsm.DomainRotate, &fsm.RotateStatement{
		Cluster: n.Cluster(), Node: clustertest.LocalOf(n).ID(), Old: who.Key.Fingerprint, Public: who.PastPublicKeys[i],
	})
	if err != nil {
		return err
	}
	_, err = clustertest.LocalOf(n).ProposeAsSelf(ctx, &fsm.MemberRotateKey{Signed: signed, Possession: signed.Signature})
	return err
}

// Once the rotation is committed, the other members admit only the new key. The node must retain that
// key even if the write that makes it the current one fails.
func TestCommittedKeySurvivesAFailedWrite(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		m := c.Leader()
		old := m.Fingerprint()

		// The first write stores the next key. Later ones fail, until RotateNodeKey has had one failure.
		diskErr := errors.New("disk error")
		var writes, failuresLeft atomic.Int32
		failuresLeft.Store(math.MaxInt32)
		clustertest.OnChange(m.Config.Memory, func(name string) error {
			if name == "identity" && writes.Add(1) > 1 && failuresLeft.Add(-1) >= 0 {
				return diskErr
			}
			return nil
		})
		clustertest.OnFailpoint(m.Node, func(_ context.Context, point string) error {
			if point == "rotation committed" {
				synctest.Wait() // lets the background attempt to adopt the key fail first
				failuresLeft.Store(1)
			}
			return nil
		})

		_, err := clustertest.MembersOf(m.Node).RotateNodeKey(t.Context())
		if !errors.Is(err, diskErr) || !errors.Is(err, node.ErrOutcomeUnknown) {
			t.Errorf("got %v, want the disk error and an unknown outcome", err)
		}
		if keys := clustertest.NodeKeyCount(m.Node); keys != 2 {
			t.Fatalf("the node has %d keys, want the old and the committed one", keys)
		}
		c.Eventually("the key is rotated", func() bool { return m.Fingerprint() != old })
		clustertest.AwaitNodeKey(c, m)
	})
}
