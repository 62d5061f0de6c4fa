package keys_test

import (
	"bytes"
	"crypto"
	"crypto/ed25519"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// No card supports this type. A card's node refuses to make such a key. If a software
// device makes it, every node can use it there. Without that device the key is not lost:
// it waits for the next device that supports it.
func TestATypeThatNoCardHas(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startMixed(t, 3, nodetest.Options{}, 0, 1)
		card, soft := f.Members[0], f.Members[2]
		_, err := card.CreateKey(t.Context(), node.KeySpec{Name: "at-the-card", Type: hsm.Ed25519})
		serial := f.cards[card].Serial()
		for _, word := range []string{serial, "ed25519", "ecdsa-p256", soft.Name} {
			if err == nil || !strings.Contains(err.Error(), word) {
				t.Errorf("made by a card: %v, want %q in the error", err, word)
			}
		}
		if _, err := soft.CreateKey(t.Context(), node.KeySpec{Name: "two", Type: hsm.Ed25519, Copies: 2}); !errors.Is(err, fsm.WrongState) {
			t.Errorf("two copies, but only one device supports the type: %v", err)
		}
		key := f.Create(soft, "k", hsm.Ed25519)
		sign := func(m *nodetest.Member) (keys.OperationResult, error) {
			f.Eventually(m.Name+" knows the key", func() bool { _, ok := m.View().Key("k"); return ok })
			used, err := clustertest.Use(t.Context(), m.Node, keys.Operation{Key: "k", Verb: fsm.Sign, Input: []byte("message")})
			if err == nil && !ed25519.Verify(key.Public().(ed25519.PublicKey), []byte("message"), used.Output) {
				t.Errorf("at %s: it does not verify", m.Name)
			}
			return used, err
		}
		unwraps := f.cards[card].counts(insUnwrap)
		for _, m := range f.Members {
			if used, err := sign(m); err != nil || used.Node != soft.ID() {
				t.Errorf("at %s: done by %s, %v", m.Name, used.Node, err)
			}
		}
		for range 12 { // the time for which a node need not ask a majority
			virtualtime.Sleep(time.Second)
			if used, err := sign(card); err != nil || used.Age > time.Second {
				t.Errorf("another node's answer is said to be %v old (%v)", used.Age, err)
			}
		}
		if unwraps.Load() != 0 {
			t.Error("a card was sent a blob that it cannot read")
		}
		f.Eventually("the card's node says what it cannot hold", func() bool {
			p := card.RestoreProgress()
			return p.Total == 1 && p.Unable == 1 && p.Failed == 0
		})

		f.replaces(soft, f.insert)
		if _, err := sign(card); !errors.Is(err, node.ErrNotHere) || !errors.Is(err, hsm.ErrUnsupported) || !strings.Contains(err.Error(), serial) {
			t.Errorf("with cards only: %v", err)
		}
		f.replaces(soft, (*nodetest.Member).NewDevice)
		f.Eventually("all know that it holds the key", func() bool {
			version, ok := card.View().Key("k")
			return ok && slices.Contains(card.View().Coverage(version.ID, 1), soft.ID())
		})
		if used, err := sign(card); err != nil || used.Node != soft.ID() {
			t.Errorf("with a software device again: done by %s, %v", used.Node, err)
		}
	})
}

// Input that is too large for a card is processed by a device that accepts more.
func TestTooLargeForACard(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startMixed(t, 2, nodetest.Options{}, 0)
		card, soft := f.Members[0], f.Members[1]
		f.Create(card, "k", hsm.AES192)
		use := func(m *nodetest.Member, verb fsm.Verbs, input []byte) (keys.OperationResult, error) {
			f.Eventually(m.Name+" knows the key", func() bool { _, ok := m.View().Key("k"); return ok })
			return clustertest.Use(t.Context(), m.Node, keys.Operation{Key: "k", Verb: verb, Input: input})
		}
		large := make([]byte, card.Device.Capabilities().MaxSeal+1)
		sealed, err := use(soft, fsm.Encrypt, large)
		if err != nil {
			t.Fatal(err)
		}
		for verb, input := range map[fsm.Verbs][]byte{fsm.Encrypt: large, fsm.Decrypt: sealed.Output, fsm.MAC: large} {
			var asked atomic.Bool
			f.cards[card].watch(func([]byte) ([]byte, error) { asked.Store(true); return nil, nil })
			used, err := use(card, verb, input)
			if err != nil || used.Node != soft.ID() || verb == fsm.Decrypt && !bytes.Equal(used.Output, large) {
				t.Errorf("%s of %d bytes at the card's node: done by %s, %v", verb, len(input), used.Node, err)
			}
			synctest.Wait()
			if asked.Load() {
				t.Errorf("%s: the card was called to find the reason", verb)
			}
		}
		// If a key names its clients, no node uses it on the word of another member. The
		// error tells the clients why.
		alice := clustertest.AddUser(f.Fixture, "alice", []string{"hers"}, fsm.Encrypt)
		_, err = card.CreateKey(t.Context(), node.KeySpec{Name: "hers", Type: hsm.AES128, Clients: []dkek.Fingerprint{alice.Fingerprint}})
		if err != nil {
			t.Fatal(err)
		}
		_, err = clustertest.UseAs(t.Context(), card.Node, alice, keys.Operation{Key: "hers", Verb: fsm.Encrypt, Input: large})
		if !errors.Is(err, hsm.ErrTooLarge) || errors.Is(err, node.ErrNotHere) || !strings.Contains(err.Error(), "restricted to specific clients") {
			t.Errorf("too large, of a key that names its clients: %v", err)
		}
		// If no device accepts the input, the error says which device has the limit.
		soft.Device.Plan(hsmtest.Plan{Op: hsmtest.OpSeal, Times: -1, Err: &hsm.Error{Op: "seal", Device: "soft", Err: hsm.ErrTooLarge}})
		if _, err := use(card, fsm.Encrypt, large); !errors.Is(err, hsm.ErrTooLarge) || errors.Is(err, node.ErrNotHere) ||
			!strings.Contains(fmt.Sprint(err), "at most") {
			t.Errorf("too large for both: %v", err)
		}
	})
}

// A card has 76 KB for keys. When it is full, it reports that. The keys in it stay, and
// it does not get writes again and again. Every key can still be used and made in it: it
// replaces the keys that were used least.
func TestAFullCard(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		f := startMixed(t, 2, nodetest.Options{}, 0)
		card, soft := f.Members[0], f.Members[1]
		const many = 120
		for i := range many {
			f.Create(soft, fmt.Sprint("k", i), hsm.ECDSAP256)
		}
		full := func() (p node.RestoreProgress, ok bool) {
			p = card.RestoreProgress()
			return p, p.Total == many && !p.Room && p.Done > many/2 && p.Done < many
		}
		f.Eventually("the card is full", func() bool { _, ok := full(); return ok })
		unwraps := f.cards[card].counts(insUnwrap)
		virtualtime.Sleep(20 * time.Minute)
		if p, ok := full(); !ok || p.Failed != 0 || unwraps.Load() > 1 {
			t.Errorf("later: %+v, and %d tries to bring in one more", p, unwraps.Load())
		}
		status := clustertest.Decode[api.Devices](t, clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key).Get(card, "/v1/devices"))
		for _, d := range status.Devices {
			if d.Restored == nil || d.Restored.Full != (d.Name == card.Name) {
				t.Errorf("%s: %+v", d.Name, d.Restored)
			}
		}
		for i := range many {
			used, err := clustertest.Use(t.Context(), card.Node,
				keys.Operation{Key: fmt.Sprint("k", i), Verb: fsm.Sign, Input: clustertest.Digest[:], Hash: crypto.SHA256})
			if err != nil || used.Node != card.ID() {
				t.Fatalf("k%d was used by %s, %v", i, used.Node, err)
			}
		}
		for i := range 20 {
			f.Create(card, fmt.Sprint("made", i), hsm.ECDSAP256)
		}
		f.replaces(soft, (*nodetest.Member).NewDevice)
	})
}

// A key that does not fit does not keep out smaller keys.
func TestSmallerKeysFit(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startMixed(t, 2, nodetest.Options{}, 0)
		card, soft := f.Members[0], f.Members[1]
		var refused atomic.Int32
		f.cards[card].watch(func(command []byte) ([]byte, error) {
			if command[1] != insUnwrap || len(command) < 500 {
				return nil, nil
			}
			refused.Add(1)
			return []byte{0x6A, 0x84}, nil
		})
		f.Create(soft, "large", hsm.RSA2048)
		f.Eventually("the large one does not fit", func() bool { return !card.RestoreProgress().Room && refused.Load() > 0 })
		for i := range 3 {
			f.Create(soft, fmt.Sprint("small", i), hsm.ECDSAP256)
		}
		f.Eventually("the small ones are there", func() bool { p := card.RestoreProgress(); return p.Total == 4 && p.Done == 3 && !p.Room })
		tried := refused.Load()
		virtualtime.Sleep(20 * time.Minute)
		if n := refused.Load() - tried; n > 1 {
			t.Errorf("the large one was tried again %d times", n)
		}
	})
}
