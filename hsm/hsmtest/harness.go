package hsmtest

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
)

const (
	userPIN      = "648219"
	defaultSOPIN = "3537363231383830"
)

// harness is a device together with what the tests know about it.
type harness struct {
	hsm.Device
	t     *testing.T
	soPIN string
	dkek  []byte
}

// open returns a device from the fixture, without preparing it.
func (s Suite) open(t *testing.T) (*harness, Fixture) {
	t.Helper()
	f := s.Open(t)
	b := &harness{Device: f.Device, t: t, soPIN: f.SOPIN}
	if b.soPIN == "" {
		b.soPIN = defaultSOPIN
	}
	return b, f
}

// openReady returns a device that is logged in and has this DKEK. Nil means a random DKEK.
func (s Suite) openReady(t *testing.T, dkek []byte) *harness {
	t.Helper()
	b, _ := s.open(t)
	b.prepare(dkek)
	return b
}

func (b *harness) prepare(dkek []byte) {
	b.t.Helper()
	if dkek == nil {
		dkek = random(hsm.ShareSize)
	}
	b.dkek = dkek
	b.init(2)
	b.login()
	first := random(hsm.ShareSize)
	second := make([]byte, hsm.ShareSize)
	subtle.XORBytes(second, dkek, first)
	for _, share := range [][]byte{first, second} {
		_, err := b.ImportShare(b.t.Context(), hsm.NewSecret(share))
		b.must(err, "ImportShare")
	}
}

func (b *harness) init(shares int) {
	b.t.Helper()
	b.must(b.Initialise(b.t.Context(), hsm.InitOptions{
		Label: "conformance", SOPIN: secretOf(b.soPIN), PIN: secretOf(userPIN), Shares: shares,
	}), "Initialise")
}

func (b *harness) login() {
	b.t.Helper()
	b.must(b.Login(b.t.Context(), secretOf(userPIN)), "Login")
}

func (b *harness) generate(slot hsm.Slot, keyType hsm.KeyType) hsm.Object {
	b.t.Helper()
	object, err := b.createKey(b.t.Context(), slot, keyType, hsm.Attributes{Label: string(keyType)})
	b.must(err, "Generate "+string(keyType))
	return object
}

// createKey generates a key. If the device can store but not generate the type, the key is generated here and
// wrapped for the device.
func (b *harness) createKey(
	ctx context.Context, slot hsm.Slot, keyType hsm.KeyType, attributes hsm.Attributes,
) (hsm.Object, error) {
	b.t.Helper()
	c := b.Capabilities()
	if c.Makes(keyType) || !c.Supports(keyType) {
		return b.Generate(ctx, slot, keyType, attributes)
	}
	if !keyType.Symmetric() {
		b.t.Fatalf("the suite has no %s key for a device that only holds them", keyType)
	}
	dkek := b.dkek
	if dkek == nil {
		dkek = random(hsm.ShareSize)
	}
	blob, err := keyblob.Wrap(hsm.NewSecret(bytes.Clone(dkek)), keyblob.AES{Key: random(keyType.Bits() / 8)})
	b.must(err, "wrapping a new key")
	attributes.Type = keyType
	return b.Unwrap(ctx, slot, blob, attributes)
}

func (b *harness) list() []hsm.Object {
	b.t.Helper()
	objects, err := b.List(b.t.Context())
	b.must(err, "List")
	return objects
}

func (b *harness) wantState(want hsm.State) {
	b.t.Helper()
	info, err := b.Info(b.t.Context())
	b.must(err, "Info")
	if info.State != want {
		b.t.Errorf("state is %q, want %q", info.State, want)
	}
}

func (b *harness) must(err error, what string) {
	b.t.Helper()
	if err != nil {
		b.t.Fatalf("%s: %v", what, err)
	}
}

// wantErr checks that err wraps want and says that nothing was done.
func (b *harness) wantErr(err error, want error, what string) {
	b.t.Helper()
	var known *hsm.Error
	if !errors.Is(err, want) {
		b.t.Errorf("%s: got %v, want %v", what, err, want)
	} else if !errors.As(err, &known) {
		b.t.Errorf("%s: %T is no *hsm.Error", what, err)
	}
}

// fastKeyType returns a type of key that the device makes quickly.
func (s Suite) fastKeyType(b *harness) hsm.KeyType {
	b.t.Helper()
	for _, t := range []hsm.KeyType{hsm.ECDSAP256, hsm.ECDSAP384, hsm.AES256, hsm.RSA2048} {
		if b.Capabilities().Supports(t) {
			return t
		}
	}
	b.t.Fatal("the device makes no key that every device should")
	return ""
}

func secretOf(s string) *hsm.Secret { return hsm.NewSecret([]byte(s)) }

func random(n int) []byte {
	b := make([]byte, n)
	rand.Read(b)
	return b
}

func kcv(dkek []byte) (v hsm.KCV) {
	sum := sha256.Sum256(dkek)
	copy(v[:], sum[:])
	return v
}
