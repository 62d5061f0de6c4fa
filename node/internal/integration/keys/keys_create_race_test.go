package keys_test

import (
	"context"
	"crypto/ecdsa"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A node dies while it makes a key, and its caller repeats the request at another node
// with the same request ID. The first node comes back with an object for a request that
// made another key. It deletes the object and loads the key.
func TestTheSameRequestAtAnotherNode(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for _, keyType := range []hsm.KeyType{hsm.ECDSAP256, hsm.AES256} {
		for _, op := range []hsmtest.Op{hsmtest.OpWrap, hsmtest.OpDelete} { // the first case leaves one object, the second two
			t.Run(string(keyType)+" "+string(op), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					f := clustertest.Start(t, 3, nodetest.Options{})
					died, other := f.Members[0], f.Members[1]
					spec := node.KeySpec{Name: "k", Type: keyType, RequestID: clustertest.RequestID(7)}
					f.CrashDuring(died, hsmtest.Plan{Op: op}, func(ctx context.Context) { died.CreateKey(ctx, spec) })
					if len(f.Objects(died)) == 0 {
						t.Fatal("the crash must leave an object")
					}
					f.Leader()
					f.Eventually("the other node makes it", func() bool { _, err := other.CreateKey(t.Context(), spec); return err == nil })
					died.Start()
					f.AwaitReconciled(died)
					f.Eventually("it holds the key", func() bool {
						o := clustertest.ObjectSummary(died.Node)
						return o.Loaded == 1 && o.Orphans == 0 && len(o.Quarantined) == 0
					})
				})
			})
		}
	}
}

// The winning key is destroyed before the first node comes back. The losing object is
// deleted with it.
func TestWhatLostAgainstADestroyedKey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		died, other := f.Members[0], f.Members[1]
		spec := node.KeySpec{Name: "k", Type: hsm.ECDSAP256, RequestID: clustertest.RequestID(7)}
		f.CrashDuring(died, hsmtest.Plan{Op: hsmtest.OpWrap}, func(ctx context.Context) { died.CreateKey(ctx, spec) })
		f.Leader()
		f.Eventually("the other node makes it", func() bool { _, err := other.CreateKey(t.Context(), spec); return err == nil })
		if err := clustertest.DeleteAfter(t.Context(), other.Node, "k", time.Millisecond); err != nil {
			t.Fatal(err)
		}
		f.Eventually("it is destroyed", func() bool { return len(f.Objects(other)) == 0 })
		died.Start()
		f.Eventually("nothing is left in the device", func() bool { return clustertest.ObjectSummary(died.Node).Slots > 0 && len(f.Objects(died)) == 0 })
	})
}

// Two nodes die while each makes a key for the same request. Neither key was committed,
// so both objects are deleted, in whatever order the nodes come back.
func TestTheSameRequestLeftAtTwoNodes(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		spec := node.KeySpec{Name: "k", Type: hsm.ECDSAP256, RequestID: clustertest.RequestID(7)}
		for _, m := range f.Members[:2] {
			f.CrashDuring(m, hsmtest.Plan{Op: hsmtest.OpWrap}, func(ctx context.Context) { m.CreateKey(ctx, spec) })
		}
		for _, m := range f.Members[:2] {
			m.Start()
		}
		for _, m := range f.Members[:2] {
			f.AwaitReconciled(m)
			f.Eventually("nothing is left", func() bool {
				o := clustertest.ObjectSummary(m.Node)
				return o.Slots > 0 && o.Orphans == 0 && len(o.Quarantined) == 0
			})
		}
	})
}

// A node makes a key while another one commits a key for the same request. Its caller
// gets the committed key, even if the node's log does not have it yet.
func TestTheSameRequestAtTwoNodesAtOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		m, leader := f.Follower(), f.Leader()
		spec := node.KeySpec{Name: "k", Type: hsm.ECDSAP256, RequestID: clustertest.RequestID(7)}
		var once sync.Once
		m.Device.Hook(func(call hsmtest.Call) {
			if call.Op == hsmtest.OpDelete { // the deletion of the copy: only the proposal is missing
				once.Do(func() { leader.CreateKey(t.Context(), spec) })
			}
		}, nil)
		key, err := m.CreateKey(t.Context(), spec)
		if err != nil {
			t.Fatal(err)
		}
		want, err := leader.Key(t.Context(), "k")
		if err != nil || !want.Public().(*ecdsa.PublicKey).Equal(key.Public()) {
			t.Errorf("another key: %v", err)
		}
		for _, m := range f.Members {
			f.AwaitReconciled(m)
		}
	})
}

// If a caller disconnects and repeats a request that is still running, it gets the key of
// the first request.
func TestARequestThatIsUnderWay(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		m := f.Follower()
		spec := node.KeySpec{Name: "k", Type: hsm.ECDSAP256, RequestID: clustertest.RequestID(7)}
		var callers sync.WaitGroup
		for range 4 {
			callers.Go(func() {
				if _, err := m.CreateKey(t.Context(), spec); err != nil {
					t.Error(err)
				}
			})
		}
		callers.Wait()
		f.CheckSign(m, "k")
		f.AwaitReconciled(m)
	})
}
