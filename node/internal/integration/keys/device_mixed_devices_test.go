package keys_test

import (
	"bytes"
	"crypto"
	"crypto/ecdh"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// Keys of every type that cards support are made at nodes of both kinds and used in every
// device: a key that one device wrapped can be unwrapped by the others. Then a card
// replaces the only software device, and a software device replaces a card. Every key
// comes back with the same public key.
func TestKeysTravelBetweenKinds(t *testing.T) {
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		f := startMixed(t, 3, nodetest.Options{Policy: fsm.Policy{Legacy: []hsm.KeyType{hsm.RSA1024}}}, 0, 1)
		card, soft := f.Members[0], f.Members[2]
		for _, keyType := range card.Device.Capabilities().Types {
			if keyType.Family() == hsm.FamilyRSA && keyType.Bits() > 2048 && testing.Short() {
				continue // making it takes seconds
			}
			for _, maker := range []*nodetest.Member{card, soft} {
				f.makes(maker, keyType)
			}
		}
		f.usedEverywhere()

		unwraps := f.cards[card].counts(insUnwrap)
		card.Restart()
		f.allBack(card)
		if n := unwraps.Load(); n != 0 {
			t.Errorf("the card had the keys already, but %d were unwrapped into it", n)
		}

		f.replaces(soft, f.insert)
		f.replaces(card, (*nodetest.Member).NewDevice)
		f.usedEverywhere()
	})
}

// makes makes a key with every usage that its type supports.
func (f *mixedFixture) makes(m *nodetest.Member, keyType hsm.KeyType) *node.Key {
	f.T.Helper()
	name := m.Name + "/" + string(keyType)
	key, err := m.CreateKey(f.T.Context(), node.KeySpec{Name: name, Type: keyType, Usage: fsm.SupportedVerbs(keyType), Legacy: keyType.Legacy()})
	if err != nil {
		f.T.Fatalf("create %s: %v", name, err)
	}
	f.made = append(f.made, key)
	return key
}

// replaces replaces a member's dead device, and waits until every key is back in the new one.
func (f *mixedFixture) replaces(m *nodetest.Member, plug func(*nodetest.Member)) {
	f.T.Helper()
	m.Crash()
	plug(m)
	m.Start()
	f.Leader()
	f.Provision(m)
	f.Eventually(m.Name+" has reported its new device", clustertest.DeviceOf(m.Node).IsReported)
	f.allBack(m)
}

// allBack waits until every key that a member's device can hold is in it and proven.
func (f *mixedFixture) allBack(m *nodetest.Member) {
	f.T.Helper()
	f.Eventually("every key is back at "+m.Name, func() bool {
		p := m.RestoreProgress()
		return p.Total > 0 && p.Total == len(slices.Collect(m.View().Keys("", ""))) && p.Done+p.Unable == p.Total
	})
}

// usedEverywhere uses every key in each supported way, in the device of each member.
func (f *mixedFixture) usedEverywhere() {
	f.T.Helper()
	for _, m := range f.Members {
		f.Eventually(m.Name+" knows every key", func() bool { return m.View().Index() >= f.Leader().View().Index() })
		for _, key := range f.made {
			f.used(m, key)
		}
	}
}

// used uses one key in each supported way, in the device of this member.
func (f *mixedFixture) used(m *nodetest.Member, key *node.Key) {
	f.T.Helper()
	do := func(use keys.Operation) []byte {
		f.T.Helper()
		use.Key = key.Name()
		used, err := clustertest.Use(f.T.Context(), m.Node, use)
		if err != nil || used.Node != m.ID() {
			f.T.Fatalf("%s: %s at %s: done by %s, %v", key.Name(), use.Verb, m.Name, used.Node, err)
		}
		return used.Output
	}
	if hsm.KeyType(key.Type()).Symmetric() {
		sealed := do(keys.Operation{Verb: fsm.Encrypt, Input: []byte("plain"), Additional: []byte("more")})
		if opened := do(keys.Operation{Verb: fsm.Decrypt, Input: sealed, Additional: []byte("more")}); string(opened) != "plain" {
			f.T.Errorf("%s at %s opens %q", key.Name(), m.Name, opened)
		}
		return
	}
	clustertest.Verify(f.T, key.Public(), do(keys.Operation{Verb: fsm.Sign, Input: clustertest.Digest[:], Hash: crypto.SHA256}))
	switch public := key.Public().(type) {
	case *rsa.PublicKey:
		encrypted, err := rsa.EncryptPKCS1v15(rand.Reader, public, []byte("plain")) //lint:ignore SA1019 old clients send this
		if err != nil {
			f.T.Fatal(err)
		}
		if opened := do(keys.Operation{Verb: fsm.Decrypt, Input: encrypted, Scheme: hsm.PKCS1v15}); string(opened) != "plain" {
			f.T.Errorf("%s at %s decrypts %q", key.Name(), m.Name, opened)
		}
	case *ecdsa.PublicKey:
		f.agreed(public, func(peer []byte) []byte { return do(keys.Operation{Verb: fsm.Derive, Input: peer}) })
	}
}

// agreed checks ECDH with a new key of the test. Go has no ECDH on P-224.
func (f *mixedFixture) agreed(public *ecdsa.PublicKey, derive func(peer []byte) []byte) {
	f.T.Helper()
	theirs, err := public.ECDH()
	if err != nil {
		return
	}
	var own *ecdh.PrivateKey
	if own, err = theirs.Curve().GenerateKey(rand.Reader); err != nil {
		f.T.Fatal(err)
	}
	peer, err := x509.MarshalPKIXPublicKey(own.PublicKey())
	if err != nil {
		f.T.Fatal(err)
	}
	if want, err := own.ECDH(theirs); err != nil || !bytes.Equal(want, derive(peer)) {
		f.T.Errorf("the two sides differ, %v", err)
	}
}
