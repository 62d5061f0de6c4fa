package hsm_test

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ecdh"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	_ "crypto/md5"
	"crypto/mldsa"
	"crypto/rand"
	"crypto/rsa"
	"errors"
	"fmt"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// errWrong means that a device reported success but gave a wrong result.
var errWrong = errors.New("the answer is wrong")

func openSoft(t *testing.T) hsm.Device { return ready(t, soft.NewMemory(soft.Options{})) }

// inHand is a card without a reader: a function call reaches it.
type inHand struct{ *applet.Card }

func (c inHand) Transmit(_ context.Context, command []byte) ([]byte, error) {
	return c.Card.Transmit(command), nil
}

// openCard opens the card for every key type, as an enrolment does.
func openCard(t *testing.T) hsm.Device {
	card, err := applet.New(applet.Options{})
	if err != nil {
		t.Fatal(err)
	}
	device, err := smartcard.Open(t.Context(), inHand{card}, smartcard.Options{Types: smartcard.AllTypes()})
	if err != nil {
		t.Fatal(err)
	}
	return ready(t, device)
}

// The PINs of every device in these tests.
const pin, soPIN = "648219", "3537363231383830"

func ready(t *testing.T, device hsm.Device) hsm.Device {
	t.Helper()
	t.Cleanup(func() { device.Close() })
	user, so := hsm.NewSecret([]byte(pin)), hsm.NewSecret([]byte(soPIN))
	err := device.Initialise(t.Context(), hsm.InitOptions{PIN: user, SOPIN: so, Shares: 1})
	if err == nil {
		err = device.Login(t.Context(), user)
	}
	if err == nil {
		_, err = device.ImportShare(t.Context(), hsm.NewSecret(make([]byte, hsm.ShareSize)))
	}
	if err != nil {
		t.Fatal(err)
	}
	return device
}

const slot = 1

// key makes a key of the meter's type, restores it from its backup, and tries all of its
// operations.
func (m *meter) key() {
	ctx := m.t.Context()
	made, err := m.device.Generate(ctx, slot, m.keyType, hsm.Attributes{})
	if _, unknown := hsm.ParseKeyType(string(m.keyType)); unknown != nil && err != nil {
		m.say("make", "not possible: no such key type")
		return
	}
	m.say("make", outcome(err))
	if err != nil {
		return
	}
	m.say("back up, delete, bring back", outcome(m.comesBack(ctx, made)))
	switch public := made.Public.(type) {
	case *rsa.PublicKey:
		m.rsa(ctx, public)
	case *ecdsa.PublicKey:
		m.ec(ctx, public)
	case ed25519.PublicKey:
		signature, err := m.device.Sign(ctx, slot, []byte("message"), hsm.SignOptions{Scheme: hsm.EdDSA})
		m.say("sign a message", outcome(right(err, func() bool { return ed25519.Verify(public, []byte("message"), signature) })))
	case *mldsa.PublicKey:
		signature, err := m.device.Sign(ctx, slot, []byte("message"), hsm.SignOptions{Scheme: hsm.MLDSA})
		m.say("sign a message", outcome(right(err, func() bool { return mldsa.Verify(public, []byte("message"), signature, nil) == nil })))
	default:
		if m.keyType.Family() == hsm.FamilyAES {
			m.aes(ctx)
			break
		}
		for _, hash := range []crypto.Hash{crypto.SHA256, crypto.SHA384, crypto.SHA512} { // package hsmtest compares the values
			mac, err := m.device.Sign(ctx, slot, []byte("message"), hsm.SignOptions{Scheme: hsm.HMAC, Hash: hash})
			m.say("MAC, HMAC with "+hash.String(), outcome(right(err, func() bool { return len(mac) == hash.Size() })))
		}
	}
	if err := m.device.Delete(ctx, slot); err != nil {
		m.t.Fatal(err)
	}
}

// right returns the operation's error, or errWrong if the check fails.
func right(err error, check func() bool) error {
	if err == nil && !check() {
		return errWrong
	}
	return err
}

func (m *meter) comesBack(ctx context.Context, made hsm.Object) error {
	blob, err := m.device.Wrap(ctx, slot, "")
	if err == nil {
		err = m.device.Delete(ctx, slot)
	}
	if err != nil {
		return err
	}
	back, err := m.device.Unwrap(ctx, slot, blob, hsm.Attributes{Type: m.keyType})
	return right(err, func() bool {
		public, ok := made.Public.(interface{ Equal(crypto.PublicKey) bool })
		return back.Type == made.Type && (!ok || public.Equal(back.Public))
	})
}

func (m *meter) rsa(ctx context.Context, public *rsa.PublicKey) {
	sign := func(scheme hsm.Scheme, verify func(hash crypto.Hash, digest, signature []byte) error) string {
		return byHash(func(hash crypto.Hash) error {
			digest := make([]byte, hash.Size())
			signature, err := m.device.Sign(ctx, slot, digest, hsm.SignOptions{Scheme: scheme, Hash: hash})
			return right(err, func() bool { return verify(hash, digest, signature) == nil })
		})
	}
	m.say("sign, PKCS#1 v1.5", sign(hsm.PKCS1v15, func(hash crypto.Hash, digest, signature []byte) error {
		return rsa.VerifyPKCS1v15(public, hash, digest, signature)
	}))
	m.say("sign, PSS", sign(hsm.PSS, func(hash crypto.Hash, digest, signature []byte) error {
		return rsa.VerifyPSS(public, hash, digest, signature, nil)
	}))
	decrypt := func(ciphertext []byte, options hsm.DecryptOptions) error {
		opened, err := m.device.Decrypt(ctx, slot, ciphertext, options)
		return right(err, func() bool { return string(opened) == "m" })
	}
	//lint:ignore SA1019 old clients send this
	old, err := rsa.EncryptPKCS1v15(rand.Reader, public, []byte("m"))
	if err != nil {
		m.t.Fatal(err)
	}
	m.say("decrypt, PKCS#1 v1.5", outcome(decrypt(old, hsm.DecryptOptions{Scheme: hsm.PKCS1v15})))
	m.say("decrypt, OAEP", byHash(func(hash crypto.Hash) error {
		ciphertext, err := rsa.EncryptOAEP(hash.New(), rand.Reader, public, []byte("m"), nil)
		if errors.Is(err, rsa.ErrMessageTooLong) {
			return &hsm.Error{Err: fmt.Errorf("nothing fits the key")}
		}
		if err != nil {
			return err
		}
		return decrypt(ciphertext, hsm.DecryptOptions{Scheme: hsm.OAEP, Hash: hash})
	}))
}

func (m *meter) ec(ctx context.Context, public *ecdsa.PublicKey) {
	m.say("sign, ECDSA", byHash(func(hash crypto.Hash) error {
		digest := make([]byte, hash.Size())
		rand.Read(digest)
		signature, err := m.device.Sign(ctx, slot, digest, hsm.SignOptions{Scheme: hsm.ECDSA, Hash: hash})
		return right(err, func() bool { return ecdsa.VerifyASN1(public, digest, signature) })
	}))
	peer, err := ecdsa.GenerateKey(public.Curve, rand.Reader)
	if err != nil {
		m.t.Fatal(err)
	}
	point, err := keytype.MarshalPoint(&peer.PublicKey)
	if err != nil {
		m.t.Fatal(err)
	}
	shared, err := m.device.ECDH(ctx, slot, point)
	m.say("agree, ECDH", outcome(right(err, func() bool { return shared.Equal(agreed(m.t, peer, public)) })))
}

// agreed returns the shared X coordinate as the peer computes it. For some curves, Go has no ECDH,
// only the arithmetic.
func agreed(t *testing.T, own *ecdsa.PrivateKey, theirs *ecdsa.PublicKey) *hsm.Secret {
	t.Helper()
	size := (theirs.Curve.Params().BitSize + 7) / 8
	if theirs.Curve == elliptic.P224() || keytype.ByCurve(theirs.Curve).Generic {
		//lint:ignore SA1019 crypto/ecdh has no P-224
		x, _ := theirs.Curve.ScalarMult(theirs.X, theirs.Y, own.D.Bytes())
		return hsm.NewSecret(x.FillBytes(make([]byte, size)))
	}
	private, err := own.ECDH()
	if err != nil {
		t.Fatal(err)
	}
	var public *ecdh.PublicKey
	if public, err = theirs.ECDH(); err != nil {
		t.Fatal(err)
	}
	x, err := private.ECDH(public)
	if err != nil {
		t.Fatal(err)
	}
	return hsm.NewSecret(x)
}

func (m *meter) aes(ctx context.Context) {
	limits := m.device.Capabilities()
	upTo := func(limit int, try func(size int) error) string {
		if err := try(limit); err != nil {
			return outcome(err)
		}
		if err := try(limit + 1); !errors.Is(err, hsm.ErrTooLarge) {
			m.t.Errorf("%s: %d bytes: %v", m.keyType, limit+1, err)
		}
		return fmt.Sprintf("works, up to %d bytes", limit)
	}
	m.say("encrypt and decrypt, AES-GCM", upTo(limits.MaxSeal, func(size int) error {
		sealed, err := m.device.Seal(ctx, slot, make([]byte, size), []byte("more"))
		if err != nil {
			return err
		}
		opened, err := m.device.Open(ctx, slot, sealed, []byte("more"))
		return right(err, func() bool { return bytes.Equal(opened, make([]byte, size)) })
	}))
	m.say("MAC, AES-CMAC", upTo(limits.MaxCMAC, func(size int) error {
		mac, err := m.device.CMAC(ctx, slot, make([]byte, size))
		return right(err, func() bool { return len(mac) == 16 })
	}))
	for _, operation := range []string{"encrypt and decrypt, AES-CBC", "derive a key"} {
		m.say(operation, "not possible: no device is asked for it")
	}
}
