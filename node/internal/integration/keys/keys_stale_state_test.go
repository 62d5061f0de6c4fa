package keys_test

import (
	"crypto"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A key that another node has acknowledged can be rotated at a node that does not
// know the key yet.
func TestANodeBehindRotatesAKey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		leader, behind := f.Leader(), f.Follower()
		f.Network.Delay(leader.Host, behind.Host, 100*time.Millisecond)
		f.Create(leader, "k", hsm.Ed25519)
		if key, err := behind.Client().KeyRotate(t.Context(), api.KeyRequest{Key: "k"}); err != nil || key.Newest != 2 {
			t.Errorf("%v", err)
		}
	})
}

// A node that has read only a part of its log since the start decides nothing from that
// part: it does not know who may use a key, or which version is the newest.
func TestAHalfReadLogDecidesNothing(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		leader, behind := f.Leader(), f.Follower()
		f.Create(leader, "k", hsm.ECDSAP256)
		behind.Crash()
		for i := range 200 { // more than Raft sends in one message
			if _, err := leader.Client().KeyLabels(t.Context(), api.KeyLabelsRequest{Key: "k", Labels: map[string]string{"n": fmt.Sprint(i)}}); err != nil {
				t.Fatal(err)
			}
		}
		alice := clustertest.AddUser(f, "alice", []string{"k"}, fsm.Sign)
		if _, err := leader.Client().KeyRotate(t.Context(), api.KeyRequest{Key: "k"}); err != nil {
			t.Fatal(err)
		}
		f.Network.Delay(leader.Host, behind.Host, 100*time.Millisecond)
		clustertest.ForgetCommits(behind)
		behind.Start()
		f.Eventually("a part is read", func() bool { _, ok := behind.View().Cluster(); return ok })
		if key, ok := behind.View().Key("k"); ok && key.Newest == 2 {
			t.Fatal("the whole log has been read")
		}
		use := keys.Operation{Key: "k", Verb: fsm.Sign, Input: clustertest.Digest[:], Hash: crypto.SHA256}
		// The node's own use comes first: before it refused alice, the node would ask a majority in any case.
		for _, caller := range []local.Caller{clustertest.Self(behind.Node), alice} {
			if used, err := clustertest.UseAs(t.Context(), behind.Node, caller, use); err != nil || used.Version != 2 {
				t.Errorf("%s: version %d: %v", caller.Name, used.Version, err)
			}
		}
	})
}
