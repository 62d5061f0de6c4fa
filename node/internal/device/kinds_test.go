package device_test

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
		l := startMixed(t, 3, nodetest.Options{Policy: fsm.Policy{Legacy: []hsm.KeyType{hsm.RSA1024}}}, 0, 1)
		card, soft := l.Members[0], l.Members[2]
		for _, keyType := range card.Device.Capabilities().Types {
			if keyType.Family() == hsm.FamilyRSA && keyType.Bits() > 2048 && testing.Short() {
				continue // making it takes seconds
			}
			for _, maker := range []*nodetest.Member{card, soft} {
				l.makes(maker, keyType)
			}
		}
		l.usedEverywhere()

		unwraps := l.cards[card].counts(insUnwrap)
		card.Restart()
		l.allBack(card)
		if n := unwraps.Load(); n != 0 {
			t.Errorf("the card had the keys already, but %d were unwrapped into it", n)
		}

		l.replaces(soft, l.insert)
		l.replaces(card, (*nodetest.Member).NewDevice)
		l.usedEverywhere()
	})
}

// makes makes a key with every usage that its type supports.
func (l *mixedFixture) makes(m *nodetest.Member, keyType hsm.KeyType) *node.Key {
	l.T.Helper()
	name := m.Name + "/" + string(keyType)
	key, err := m.CreateKey(l.T.Context(), node.KeySpec{Name: name, Type: keyType, Usage: fsm.Usable(keyType), Legacy: keyType.Legacy()})
	if err != nil {
		l.T.Fatalf("create %s: %v", name, err)
	}
	l.made = append(l.made, key)
	return key
}

// replaces replaces a member's dead device, and waits until every key is back in the new one.
func (l *mixedFixture) replaces(m *nodetest.Member, plug func(*nodetest.Member)) {
	l.T.Helper()
	m.Crash()
	plug(m)
	m.Start()
	l.Leader()
	l.Provision(m)
	l.allBack(m)
}

// allBack waits until every key that a member's device can hold is in it and proven.
func (l *mixedFixture) allBack(m *nodetest.Member) {
	l.T.Helper()
	l.Eventually("every key is back at "+m.Name, func() bool {
		p := m.RestoreProgress()
		return p.Total > 0 && p.Total == len(slices.Collect(m.View().Keys("", ""))) && p.Done+p.Unable == p.Total
	})
}

// usedEverywhere uses every key in each supported way, in the device of each member.
func (l *mixedFixture) usedEverywhere() {
	l.T.Helper()
	for _, m := range l.Members {
		l.Eventually(m.Name+" knows every key", func() bool { return m.View().Index() >= l.Leader().View().Index() })
		for _, key := range l.made {
			l.used(m, key)
		}
	}
}

// used uses one key in each supported way, in the device of this member.
func (l *mixedFixture) used(m *nodetest.Member, key *node.Key) {
	l.T.Helper()
	do := func(use node.KeyUse) []byte {
		l.T.Helper()
		use.Key = key.Name()
		used, err := m.UseKey(l.T.Context(), m.Self(), use)
		if err != nil || used.Node != m.ID() {
			l.T.Fatalf("%s: %s at %s: done by %s, %v", key.Name(), use.Verb, m.Name, used.Node, err)
		}
		return used.Output
	}
	if key.Type().Symmetric() {
		sealed := do(node.KeyUse{Verb: fsm.Encrypt, Input: []byte("plain"), Additional: []byte("more")})
		if opened := do(node.KeyUse{Verb: fsm.Decrypt, Input: sealed, Additional: []byte("more")}); string(opened) != "plain" {
			l.T.Errorf("%s at %s opens %q", key.Name(), m.Name, opened)
		}
		return
	}
	clustertest.Verify(l.T, key.Public(), do(node.KeyUse{Verb: fsm.Sign, Input: clustertest.Digest[:], Hash: crypto.SHA256}))
	switch public := key.Public().(type) {
	case *rsa.PublicKey:
		encrypted, err := rsa.EncryptPKCS1v15(rand.Reader, public, []byte("plain")) //lint:ignore SA1019 old clients send this
		if err != nil {
			l.T.Fatal(err)
		}
		if opened := do(node.KeyUse{Verb: fsm.Decrypt, Input: encrypted, Scheme: hsm.PKCS1v15}); string(opened) != "plain" {
			l.T.Errorf("%s at %s decrypts %q", key.Name(), m.Name, opened)
		}
	case *ecdsa.PublicKey:
		l.agreed(public, func(peer []byte) []byte { return do(node.KeyUse{Verb: fsm.Derive, Input: peer}) })
	}
}

// agreed checks ECDH with a new key of the test. Go has no ECDH on P-224.
func (l *mixedFixture) agreed(public *ecdsa.PublicKey, derive func(peer []byte) []byte) {
	l.T.Helper()
	theirs, err := public.ECDH()
	if err != nil {
		return
	}
	var own *ecdh.PrivateKey
	if own, err = theirs.Curve().GenerateKey(rand.Reader); err != nil {
		l.T.Fatal(err)
	}
	peer, err := x509.MarshalPKIXPublicKey(own.PublicKey())
	if err != nil {
		l.T.Fatal(err)
	}
	if want, err := own.ECDH(theirs); err != nil || !bytes.Equal(want, derive(peer)) {
		l.T.Errorf("the two sides differ, %v", err)
	}
}
