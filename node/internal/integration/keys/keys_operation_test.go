package keys_test

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ecdh"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha1"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestAnyNodeServesAnyKey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		f.Create(f.Leader(), "k", hsm.ECDSAP256)
		for _, m := range f.Members {
			f.Eventually("the key is known", func() bool { _, ok := m.View().Key("k"); return ok })
			f.CheckSign(m, "k")
		}
	})
}

// A key that one node has acknowledged is known to every node from that moment, even if
// the node's log does not have it yet. A node that cannot ask a quorum does not say that
// the key does not exist.
func TestAnAcknowledgedKeyIsKnownEverywhere(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		behind := f.Follower()
		for i := range 5 {
			name := fmt.Sprintf("key-%d", i)
			key := f.Create(f.Leader(), name, hsm.Ed25519)
			used, err := clustertest.Use(t.Context(), behind.Node, keys.Operation{Key: name + "@1", Verb: fsm.Sign, Input: []byte("text")})
			if err != nil || !ed25519.Verify(key.Public().(ed25519.PublicKey), []byte("text"), used.Output) {
				t.Fatalf("%s at a follower: %v", name, err)
			}
			if _, err := f.Leader().Client().KeyRotate(t.Context(), api.KeyRequest{Key: name}); err != nil {
				t.Fatal(err)
			}
			if _, err := behind.Key(t.Context(), name+"@2"); err != nil {
				t.Fatalf("%s, version 2, at a follower: %v", name, err)
			}
		}
		if _, err := behind.Key(t.Context(), "never-made"); !errors.Is(err, fsm.NotFound) {
			t.Errorf("a key that nobody made: %v", err)
		}
		for _, m := range f.Members {
			if m != behind {
				m.Crash()
			}
		}
		virtualtime.Sleep(5 * time.Second)
		for _, name := range []string{"never-made", "key-0@9"} {
			_, err := clustertest.Use(t.Context(), behind.Node, keys.Operation{Key: name, Verb: fsm.Sign, Input: []byte("text")})
			if !errors.Is(err, node.ErrNoLeader) || errors.Is(err, fsm.NotFound) {
				t.Errorf("%s in a minority: %v", name, err)
			}
		}
	})
}

func TestADeviceThatFailsIsReplacedByOneHop(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Policy: fsm.Policy{Copies: 2}})
		m := f.Follower()
		f.Create(m, "sign", hsm.ECDSAP256)
		f.Create(m, "seal", hsm.AES256)
		m.Device.Plan(hsmtest.Plan{Times: -1, Err: &hsm.Error{Op: "any", Device: "test", Err: hsm.ErrGone}})
		key, err := m.Key(t.Context(), "sign")
		if err != nil {
			t.Fatal(err)
		}
		used, err := clustertest.Use(t.Context(), m.Node, keys.Operation{Key: key.Name(), Verb: fsm.Sign, Input: clustertest.Digest[:], Hash: crypto.SHA256})
		if err != nil {
			t.Fatal(err)
		}
		clustertest.Verify(t, key.Public(), used.Output)
		if used.Node == m.ID() || used.Version != 1 {
			t.Fatalf("done by %s with version %d", used.Node, used.Version)
		}
		sealed, err := m.Encrypt(t.Context(), "seal", []byte("plain"), nil)
		if err != nil {
			t.Fatal(err)
		}
		if plain, err := m.Decrypt(t.Context(), "seal@1", sealed.Ciphertext, nil); err != nil || string(plain) != "plain" {
			t.Fatalf("%q, %v", plain, err)
		}
		sealed.Ciphertext[20] ^= 1
		if _, err := m.Decrypt(t.Context(), "seal@1", sealed.Ciphertext, nil); !errors.Is(err, hsm.ErrDecryption) {
			t.Fatalf("a changed ciphertext, one hop away: %v", err)
		}
		if random, err := m.Client().Random(t.Context(), 32); err != nil || len(random) != 32 {
			t.Fatalf("random: %d bytes, %v", len(random), err)
		}

		// If no device is left, the error says so. A use is not forwarded in circles.
		for _, other := range f.Members {
			other.Device.Plan(hsmtest.Plan{Times: -1, Err: &hsm.Error{Op: "any", Device: "test", Err: hsm.ErrGone}})
		}
		if _, err := key.WithContext(t.Context()).Sign(nil, clustertest.Digest[:], crypto.SHA256); !errors.Is(err, node.ErrNotHere) ||
			!errors.Is(err, hsm.ErrGone) {
			t.Fatalf("no device is left: %v", err)
		}
	})
}

// An invalid signature never leaves the node.
func TestASignatureThatDoesNotVerifyNeverLeaves(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		m.Close()
		device := &brokenDevice{Device: m.Device}
		m.Config.Device.Device = device
		m.Start()
		f.Leader()
		f.AwaitDevice(m)
		key := f.Create(m, "k", hsm.ECDSAP256)
		device.broken = true
		if signature, err := key.WithContext(t.Context()).Sign(nil, clustertest.Digest[:], crypto.SHA256); err == nil {
			t.Fatalf("a broken device's signature left: %x", signature)
		}
	})
}

// Another program deletes a key and makes its own, which may get the same slot.
func TestAKeyThatWasReplacedComesBack(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		m.Close()
		m.Config.Device.Device = &brokenDevice{Device: m.Device}
		m.Start()
		f.Leader()
		f.AwaitDevice(m)
		f.Create(m, "k", hsm.ECDSAP256)
		device, slot := m.Device.Unwrapped(), f.Objects(m)[0].Slot
		if err := device.Delete(t.Context(), slot); err != nil {
			t.Fatal(err)
		}
		if _, err := device.Generate(t.Context(), slot, hsm.ECDSAP256, hsm.Attributes{Label: "theirs"}); err != nil {
			t.Fatal(err)
		}
		f.CheckSign(m, "k")
		f.Eventually("theirs is kept aside", func() bool {
			aside := clustertest.ObjectSummary(m.Node).Quarantined
			return len(aside) == 1 && aside[0].Slot == slot
		})
		f.CheckSign(m, "k")
	})
}

// brokenDevice is hardware that returns wrong results.
type brokenDevice struct {
	hsm.Device
	broken bool
}

func (d *brokenDevice) Info(ctx context.Context) (hsm.Info, error) {
	info, err := d.Device.Info(ctx)
	info.Kind = "smartcard-hsm"
	return info, err
}

func (d *brokenDevice) Sign(ctx context.Context, slot hsm.Slot, input []byte, options hsm.SignOptions) ([]byte, error) {
	if d.broken {
		input = slices.Clone(input)
		input[0] ^= 1
	}
	return d.Device.Sign(ctx, slot, input, options)
}

func TestAMinorityWorksForAWhile(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Policy: fsm.Policy{Copies: 3, StaleFor: (5 * time.Minute).Milliseconds()}})
		f.Create(f.Leader(), "k", hsm.ECDSAP256)
		m := f.Members[0]
		f.Network.Isolate(m.Host)
		virtualtime.Sleep(3 * time.Minute)
		key, err := m.Key(t.Context(), "k")
		if err != nil {
			t.Fatal(err)
		}
		sign := func() (keys.OperationResult, error) {
			return clustertest.Use(t.Context(), m.Node, keys.Operation{Key: key.Name(), Verb: fsm.Sign, Input: clustertest.Digest[:], Hash: crypto.SHA256})
		}
		used, err := sign()
		if err != nil || used.Age < 2*time.Minute || used.Age > 4*time.Minute {
			t.Fatalf("after three minutes alone: age %v, %v", used.Age, err)
		}
		if _, err := m.CreateKey(t.Context(), node.KeySpec{Name: "new", Type: hsm.Ed25519, Copies: 1}); err == nil {
			t.Fatal("a minority made a key")
		}
		if n := len(f.Objects(m)); n != 1 {
			t.Fatalf("%d objects: the object of a proposal that was certainly not appended must be deleted", n)
		}

		virtualtime.Sleep(3 * time.Minute)
		if _, err := sign(); !errors.Is(err, node.ErrStale) {
			t.Fatalf("after more than the policy allows: %v", err)
		}
		f.Network.HealAll()
		f.Eventually("it is heard again", func() bool { _, err := sign(); return err == nil })
	})
}

// A node that starts without a majority may have only its last snapshot. It does not say of a
// later key, which it cannot know, that it does not exist.
func TestAMinorityThatStartsDeniesNoKey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Policy: fsm.Policy{Copies: 3}})
		f.Create(f.Leader(), "k", hsm.ECDSAP256)
		f.CrashAll()
		alone := f.Members[0]
		clustertest.ForgetCommits(alone)
		alone.Start()
		virtualtime.Sleep(10 * time.Second)
		sign := func() error {
			_, err := clustertest.Use(t.Context(), alone.Node, keys.Operation{Key: "k", Verb: fsm.Sign, Input: clustertest.Digest[:], Hash: crypto.SHA256})
			return err
		}
		if _, known := alone.View().Key("k"); known {
			t.Error("it knows a key that is in no snapshot, and that no leader has reported as committed")
		}
		if err := sign(); err == nil || errors.Is(err, fsm.NotFound) {
			t.Errorf("a key that it cannot know: %v", err)
		}
		for _, m := range f.Members[1:] {
			m.Start()
		}
		f.Eventually("the key is back", func() bool { return sign() == nil })
	})
}

func TestVersionsAndStates(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m, ctx := f.Members[0], t.Context()
		first := f.Create(m, "k", hsm.ECDSAP256)
		rotated, err := m.Client().KeyRotate(withID(ctx, 9), api.KeyRequest{Key: "k"})
		if err != nil || rotated.Newest != 2 {
			t.Fatalf("rotate: %v", err)
		}
		if err := clustertest.DeleteAfter(ctx, m.Node, "k", time.Hour); err != nil {
			t.Fatal(err)
		}
		// Later changes of the version do not change the answer to the rotation.
		if again, err := m.Client().KeyRotate(withID(ctx, 9), api.KeyRequest{Key: "k"}); err != nil || again.Newest != 2 {
			t.Fatalf("repeated when its version waits to be deleted: %v", err)
		}
		if _, err := m.Client().KeyRotate(withID(ctx, 10), api.KeyRequest{Key: "k"}); !errors.Is(err, fsm.WrongState) {
			t.Fatalf("another rotation then: %v", err)
		}
		if _, err := m.Client().KeyUndelete(ctx, api.KeyRequest{Key: "k"}); err != nil {
			t.Fatal(err)
		}
		if again, err := m.Client().KeyRotate(withID(ctx, 9), api.KeyRequest{Key: "k"}); err != nil || again.Newest != 2 {
			t.Fatalf("the same rotation again: %v", err)
		}
		second, err := m.Key(ctx, "k@2")
		clustertest.Must(t, err)
		for _, key := range []*node.Key{first, second} {
			signature, err := key.WithContext(ctx).Sign(nil, clustertest.Digest[:], crypto.SHA256)
			if err != nil {
				t.Fatal(err)
			}
			clustertest.Verify(t, key.Public(), signature)
		}
		if newest, _ := m.Key(ctx, "k"); newest.Version() != 2 {
			t.Fatalf("the default is version %d", newest.Version())
		}
		fails := func(key *node.Key, code fsm.Code) {
			t.Helper()
			if _, err := key.WithContext(ctx).Sign(nil, clustertest.Digest[:], crypto.SHA256); !errors.Is(err, code) {
				t.Fatalf("%v, want %s", err, code)
			}
		}
		must := func(err error) {
			t.Helper()
			if err != nil {
				t.Fatal(err)
			}
		}
		must(clustertest.ErrOf(m.Client().KeyDisable(ctx, api.KeyRequest{Key: "k@1"})))
		fails(first, fsm.WrongState)
		f.CheckSign(m, "k")
		must(clustertest.ErrOf(m.Client().KeyEnable(ctx, api.KeyRequest{Key: "k"})))
		f.CheckSign(m, "k@1")
		must(clustertest.ErrOf(m.Client().KeyDelete(ctx, api.KeyDeleteRequest{Key: "k"})))
		fails(second, fsm.WrongState)
		must(clustertest.ErrOf(m.Client().KeyUndelete(ctx, api.KeyRequest{Key: "k@2"})))
		f.CheckSign(m, "k@2")
		must(clustertest.ErrOf(m.Client().KeyLabels(ctx, api.KeyLabelsRequest{Key: "k", Labels: map[string]string{"env": "test"}})))
		page, err := m.Client().KeyList(ctx, api.KeyListQuery{Label: "env=test"})
		if err != nil || len(page.Keys) != 1 || len(page.Keys[0].Versions) != 2 || page.Keys[0].Versions[0].DeleteAt == nil {
			t.Fatalf("list: %+v, %v", page, err)
		}
		for _, name := range []string{"", "Upper", "k@", "k@0", "k@x", "k@99999999", "no-such", "k@3"} {
			if _, err := m.Key(ctx, name); !errors.Is(err, fsm.BadRequest) && !errors.Is(err, fsm.NotFound) {
				t.Errorf("key %q: %v", name, err)
			}
		}
		if _, err := m.CreateKey(ctx, node.KeySpec{Name: "k", Type: hsm.ECDSAP256}); !errors.Is(err, fsm.Exists) ||
			err.Error() != "node: create key: key k already exists: a name cannot be reused, even after deletion" {
			t.Errorf("a name again: %v", err)
		}
	})
}

func TestCopies(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Slots: 4})
		m, ctx := f.Leader(), t.Context()
		for range 3 { // more keys than slots; each is in all devices when it is acknowledged
			for _, name := range []string{"a", "b", "c"} {
				name += string(rune('0' + len(slices.Collect(m.View().Keys("", "")))))
				key, err := m.CreateKey(ctx, node.KeySpec{Name: name, Type: hsm.Ed25519, Copies: 3})
				if err != nil {
					t.Fatal(err)
				}
				info, err := m.Client().KeyShow(ctx, api.KeyQuery{Key: key.Name()})
				if err != nil || len(info.Versions[0].HeldBy) != 3 {
					t.Fatalf("%s is acknowledged and held by %d devices, %v", name, len(info.Versions[0].HeldBy), err)
				}
			}
		}
		if _, err := m.CreateKey(ctx, node.KeySpec{Name: "four", Type: hsm.Ed25519, Copies: 4}); !errors.Is(err, fsm.WrongState) {
			t.Fatalf("four copies in three devices: %v", err)
		}
	})
}

// A creation waits for the device of a node that does not respond. It ends in time and
// names that node. The key exists, and is acknowledged when the request is repeated.
func TestCopiesDoNotComeInTime(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		m, other := f.Leader(), f.Members[0]
		if other == m {
			other = f.Members[1]
		}
		f.Network.Hang(other.Host)
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
		defer cancel()
		spec := node.KeySpec{Name: "k", Type: hsm.Ed25519, Copies: 3, RequestID: clustertest.RequestID(1)}
		if _, err := m.CreateKey(ctx, spec); !errors.Is(err, node.ErrOutcomeUnknown) ||
			!strings.Contains(err.Error(), "2 of 3 devices hold it (waiting for "+other.Name) {
			t.Errorf("while %s stands still: %v", other.Name, err)
		}
		if ctx.Err() != nil {
			t.Error("it used up all the time of the caller")
		}
		f.Network.Resume(other.Host)
		if _, err := m.CreateKey(t.Context(), spec); err != nil {
			t.Errorf("again: %v", err)
		}
		if err := clustertest.DeleteAfter(t.Context(), m.Node, "k", time.Second); err != nil {
			t.Fatal(err)
		}
		key, _ := m.View().Key("k")
		f.Eventually("no device holds the key", func() bool { return len(m.View().Coverage(key.ID, 1)) == 0 })
		if _, err := m.CreateKey(t.Context(), spec); errors.Is(err, node.ErrOutcomeUnknown) {
			t.Errorf("after its destruction: %v", err)
		}
	})
}

func TestCryptoInterfaces(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m, ctx := f.Members[0], t.Context()
		key := f.Create(m, "rsa", hsm.RSA2048)
		public := key.Public().(*rsa.PublicKey)
		pss, err := key.Sign(nil, clustertest.Digest[:], &rsa.PSSOptions{SaltLength: rsa.PSSSaltLengthEqualsHash, Hash: crypto.SHA256})
		if err != nil || rsa.VerifyPSS(public, crypto.SHA256, clustertest.Digest[:], pss, &rsa.PSSOptions{SaltLength: 32}) != nil {
			t.Fatalf("PSS: %v", err)
		}
		oaep, err := rsa.EncryptOAEP(crypto.SHA256.New(), rand.Reader, public, []byte("secret"), []byte("label"))
		if err != nil {
			t.Fatal(err)
		}
		decrypter, err := key.Decrypter()
		if err != nil {
			t.Fatal(err)
		}
		plain, err := decrypter.Decrypt(nil, oaep, &rsa.OAEPOptions{Hash: crypto.SHA256, Label: []byte("label")})
		if err != nil || string(plain) != "secret" {
			t.Fatalf("OAEP: %q, %v", plain, err)
		}
		//lint:ignore SA1019 old clients send this
		old, err := rsa.EncryptPKCS1v15(rand.Reader, public, bytes.Repeat([]byte{7}, 32))
		if err != nil {
			t.Fatal(err)
		}
		//lint:ignore SA1019 callers with such ciphertexts ask for it; OAEP is the default
		session := &rsa.PKCS1v15DecryptOptions{SessionKeyLen: 32}
		if plain, err := decrypter.Decrypt(nil, old, session); err != nil || !bytes.Equal(plain, bytes.Repeat([]byte{7}, 32)) {
			t.Fatalf("session key: %x, %v", plain, err)
		}
		old[9] ^= 1
		if plain, err := decrypter.Decrypt(nil, old, session); err != nil || len(plain) != 32 {
			t.Fatalf("a wrong padding shows: %d bytes, %v", len(plain), err)
		}

		weak := sha1.Sum([]byte("old"))
		if _, err := key.Sign(nil, weak[:], crypto.SHA1); !errors.Is(err, fsm.NotAllowed) {
			t.Fatalf("SHA-1 without permission: %v", err)
		}
		if _, err := m.Client().KeySign(ctx, api.SignRequest{Key: "rsa", Inputs: [][]byte{clustertest.Digest[:]}}); !errors.Is(err, fsm.NotAllowed) {
			t.Fatalf("an unnamed digest without permission: %v", err)
		}
		legacy, err := m.CreateKey(ctx, node.KeySpec{Name: "legacy", Type: hsm.RSA2048, Legacy: true})
		if err != nil {
			t.Fatal(err)
		}
		signature, err := legacy.Sign(nil, weak[:], crypto.SHA1)
		if err != nil || rsa.VerifyPKCS1v15(legacy.Public().(*rsa.PublicKey), crypto.SHA1, weak[:], signature) != nil {
			t.Fatalf("SHA-1 with permission: %v", err)
		}
		if _, err := m.CreateKey(ctx, node.KeySpec{Name: "weak", Type: hsm.RSA1024, Legacy: true}); !errors.Is(err, fsm.NotAllowed) {
			t.Fatalf("RSA-1024 against the policy: %v", err)
		}

		agree := f.Create(m, "agree", hsm.ECDSAP384)
		peer, err := ecdsa.GenerateKey(elliptic.P384(), rand.Reader)
		if err != nil {
			t.Fatal(err)
		}
		der, err := x509.MarshalPKIXPublicKey(&peer.PublicKey)
		clustertest.Must(t, err)
		shared, err := m.Client().Derive(ctx, "agree", der)
		if err != nil {
			t.Fatal(err)
		}
		var mine *ecdh.PrivateKey
		if mine, err = peer.ECDH(); err != nil {
			t.Fatal(err)
		}
		theirs, _ := agree.Public().(*ecdsa.PublicKey).ECDH()
		if want, err := mine.ECDH(theirs); err != nil || !bytes.Equal(want, shared) {
			t.Fatalf("the two sides differ: %v", err)
		}
		f.Create(m, "mac", hsm.AES128)
		mac, err := m.Client().MAC(ctx, "mac", []byte("message"))
		if err != nil || len(mac) != 16 {
			t.Fatalf("MAC: %x, %v", mac, err)
		}
	})
}
