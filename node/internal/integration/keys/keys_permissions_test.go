package keys_test

import (
	"crypto"
	"errors"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestRights(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		m := f.Leader()
		alice := clustertest.AddUser(f, "alice", []string{"app/"}, fsm.Create|fsm.Sign|fsm.List)
		bob := clustertest.AddUser(f, "bob", []string{"app/"}, fsm.Sign)
		ctx, k := t.Context(), clustertest.KeysOf(m.Node)
		sign := func(caller local.Caller, key string) error {
			_, err := clustertest.UseAs(ctx, m.Node, caller, keys.Operation{Key: key, Verb: fsm.Sign, Input: clustertest.Digest[:], Hash: crypto.SHA256})
			return err
		}
		if err := k.Create(ctx, alice, fsm.RequestID{}, fsm.KeyCreate{Name: "other/k", Type: hsm.ECDSAP256}); !errors.Is(err, fsm.NotAllowed) {
			t.Fatalf("create outside the prefix: %v", err)
		}
		if err := k.Create(ctx, alice, fsm.RequestID{}, fsm.KeyCreate{Name: "app/k", Type: hsm.ECDSAP256, Usage: fsm.Sign}); err != nil {
			t.Fatal(err)
		}
		only := []dkek.Fingerprint{alice.Fingerprint}
		hers := fsm.KeyCreate{Name: "app/hers", Type: hsm.ECDSAP256, Policy: fsm.KeyPolicy{Clients: only}}
		if err := k.Create(ctx, alice, fsm.RequestID{}, hers); err != nil {
			t.Fatal(err)
		}
		f.Create(m, "theirs", hsm.ECDSAP256)
		for _, c := range []struct {
			who     local.Caller
			key     string
			allowed bool
		}{
			{alice, "app/k", true}, {bob, "app/k", true}, {alice, "app/hers", true}, {bob, "app/hers", false},
			{clustertest.Self(m.Node), "app/hers", false}, {clustertest.Self(m.Node), "theirs", true}, {alice, "theirs", false},
			{local.Caller{Kind: local.CallerSocket}, "theirs", false}, {local.Caller{}, "theirs", false},
			{local.Caller{Kind: local.CallerClient, Fingerprint: dkek.Fingerprint{1}}, "app/k", false},
			{local.Caller{Kind: local.CallerSelf, Fingerprint: dkek.Fingerprint{1}}, "theirs", false},
		} {
			if err := sign(c.who, c.key); (err == nil) != c.allowed {
				t.Errorf("%s %q signs with %s: %v, want allowed %v", c.who.Kind, c.who.Name, c.key, err, c.allowed)
			}
		}
		if _, err := clustertest.UseAs(ctx, m.Node, alice, keys.Operation{Key: "app/k", Verb: fsm.Derive}); !errors.Is(err, fsm.NotAllowed) {
			t.Errorf("a use that the key is not for: %v", err)
		}
		page, _, err := k.List(m.View(), nil, alice, keys.Filter{})
		if err != nil || len(page) != 2 {
			t.Errorf("alice sees %d keys, %v", len(page), err)
		}

		// Another node checks the rights again, and a removal applies there too.
		m.Device.Plan(hsmtest.Plan{Times: -1, Err: &hsm.Error{Op: "any", Err: hsm.ErrGone}})
		if err := sign(bob, "app/k"); err != nil {
			t.Errorf("bob, one hop away: %v", err)
		}
		if err := sign(bob, "app/hers"); !errors.Is(err, fsm.NotAllowed) {
			t.Errorf("bob with alice's key, one hop away: %v", err)
		}
		// Only the node that alice is connected to can know that she is alice.
		if err := sign(alice, "app/hers"); !errors.Is(err, node.ErrNotHere) {
			t.Errorf("alice with her own key, one hop away: %v", err)
		}
		m.Device.Heal()
		for _, other := range f.Members {
			if other == m {
				continue
			}
			if err := clustertest.ForgeUse(ctx, m.Node, other.ID(), alice.Fingerprint, "app/hers", clustertest.Digest[:]); !errors.Is(err, node.ErrNotHere) {
				t.Errorf("a member that says it asks for alice: %v", err)
			}
			if err := clustertest.ForgeUse(ctx, m.Node, other.ID(), alice.Fingerprint, "app/k", clustertest.Digest[:]); err != nil {
				t.Errorf("a key that names nobody: %v", err)
			}
		}
		if err := m.ProposeAs(ctx, f.Operators[0].Public().Fingerprint(), &fsm.ClientRemove{Fingerprint: bob.Fingerprint}); err != nil {
			t.Fatal(err)
		}
		if err := sign(bob, "app/k"); !errors.Is(err, fsm.NotAllowed) {
			t.Errorf("bob, removed: %v", err)
		}
	})
}
