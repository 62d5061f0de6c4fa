package standalone_test

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/sha256"
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
	"github.com/keycustodian/keycustodian/hsm/standalone"
)

const pin, soPIN = "27182818", "0123456789abcdef"

func must[T any](value T, err error) T {
	check(err)
	return value
}

func newDKEK() *hsm.Secret {
	return must(standalone.Reconstruct(must(standalone.GenerateShares(3, 5))...))
}

func sourceOf(text string) hsm.Source {
	return func(context.Context) (*hsm.Secret, error) { return hsm.NewSecret([]byte(text)), nil }
}

func open(t *testing.T, uri string) hsm.Token {
	token := must(drivers.Open(t.Context(), uri))
	t.Cleanup(func() { token.Close() })
	return token
}

func openSoft(t *testing.T) hsm.Token { return open(t, "soft:?memory") }

// cardReader connects the driver directly to an emulated card.
type cardReader struct{ *applet.Card }

func (r cardReader) Transmit(_ context.Context, command []byte) ([]byte, error) {
	return r.Card.Transmit(command), nil
}

func openCard(t *testing.T) hsm.Token {
	reader := cardReader{must(applet.New(applet.Options{}))}
	device := must(smartcard.Open(t.Context(), reader, smartcard.Options{Types: smartcard.AllTypes()}))
	t.Cleanup(func() { device.Close() })
	return hsm.Token{Device: hsm.RefuseDefaultPINs(device), PIN: sourceOf(pin), SOPIN: sourceOf(soPIN)}
}

// checkSigns checks that the ECDSA key in the device is the private key for public.
func checkSigns(t *testing.T, device hsm.Device, key hsm.Object, public crypto.PublicKey) {
	t.Helper()
	digest := sha256.Sum256([]byte("hello"))
	signature, err := must(standalone.NewSigner(t.Context(), device, key)).Sign(nil, digest[:], crypto.SHA256)
	if err != nil || !ecdsa.VerifyASN1(public.(*ecdsa.PublicKey), digest[:], signature) {
		t.Fatalf("no valid signature: %v", err)
	}
}

// checkBackupAndRestore runs the example's steps on two empty devices, and checks that provisioning a device again
// erases neither its DKEK nor its key.
func checkBackupAndRestore(t *testing.T, first, second hsm.Token) {
	ctx := t.Context()
	shares := must(standalone.GenerateShares(3, 5))
	check(standalone.Provision(ctx, first, must(standalone.Reconstruct(shares[:3]...))))
	check(standalone.Provision(ctx, second, must(standalone.Reconstruct(shares[2:]...))))
	key := must(first.Generate(ctx, 1, hsm.ECDSAP256, hsm.Attributes{}))

	for _, token := range []hsm.Token{first, second} {
		if err := standalone.Provision(ctx, token, newDKEK()); !errors.Is(err, hsm.ErrWrongState) {
			t.Fatalf("provision with a different DKEK: got %v, want ErrWrongState", err)
		}
		check(standalone.Provision(ctx, token, must(standalone.Reconstruct(shares...))))
	}

	backup := must(first.Wrap(ctx, key.Slot, second.Capabilities().BlobKinds[0]))
	restored := must(second.Unwrap(ctx, 2, backup, hsm.Attributes{Type: key.Type}))
	checkSigns(t, second, restored, key.Public)
	checkSigns(t, first, must(first.List(ctx))[0], key.Public)
}

func TestBackupAndRestore(t *testing.T) {
	kinds := map[string]func(*testing.T) hsm.Token{"soft": openSoft, "card": openCard}
	for from, openFirst := range kinds {
		for to, openSecond := range kinds {
			t.Run(from+" to "+to, func(t *testing.T) { checkBackupAndRestore(t, openFirst(t), openSecond(t)) })
		}
	}
}

// listingDevice is a device whose List has a fixed result.
type listingDevice struct {
	hsm.Device
	objects []hsm.Object
	err     error
}

func (d listingDevice) List(context.Context) ([]hsm.Object, error) { return d.objects, d.err }

func TestRefusedProvisionErasesNothing(t *testing.T) {
	ctx, card := t.Context(), openCard(t)
	options := hsm.InitOptions{PIN: must(card.PIN(ctx)), SOPIN: must(card.SOPIN(ctx)), Shares: 2}
	check(card.Initialise(ctx, options))
	checkRefused := func(name string, token hsm.Token, key *hsm.Secret) {
		err := standalone.Provision(ctx, token, key)
		check(card.Login(ctx, options.PIN))
		if status := must(card.DKEK(ctx)); err == nil || status.Shares != options.Shares {
			t.Fatalf("%s: got error %v and status %+v, want a refusal without a change", name, err, status)
		}
	}
	for name, change := range map[string]func(*hsm.Token){
		"an object":  func(k *hsm.Token) { k.Device = listingDevice{card, []hsm.Object{{Slot: 1}}, nil} },
		"List fails": func(k *hsm.Token) { k.Device = listingDevice{card, nil, hsm.ErrStorage} },
		"wrong PIN":  func(k *hsm.Token) { k.PIN = sourceOf("31415926") },
		"no PIN":     func(k *hsm.Token) { k.PIN = nil },
		"no SO-PIN":  func(k *hsm.Token) { k.SOPIN = nil },
	} {
		token := card
		change(&token)
		checkRefused(name, token, newDKEK())
	}
	wiped := newDKEK()
	wiped.Wipe()
	checkRefused("wiped DKEK", card, wiped)
	checkRefused("nil DKEK", card, nil)
	checkRefused("all-zero DKEK", card, hsm.NewSecret(make([]byte, hsm.ShareSize)))

	check(standalone.Provision(ctx, card, newDKEK())) // the card itself was never the obstacle
}

// corruptingDevice imports a different share from the one that it is given.
type corruptingDevice struct{ hsm.Device }

func (d corruptingDevice) ImportShare(ctx context.Context, _ *hsm.Secret) (hsm.DKEKStatus, error) {
	return d.Device.ImportShare(ctx, newDKEK())
}

func TestProvisionVerifiesTheLoadedDKEK(t *testing.T) {
	token := openSoft(t)
	token.Device = corruptingDevice{token.Device}
	if err := standalone.Provision(t.Context(), token, newDKEK()); err == nil {
		t.Error("a device with a different DKEK counts as provisioned")
	}
}

// foreignCard is an emulated card that gives a fixed answer to commands with a given prefix, as a card does that
// another program has set up.
type foreignCard struct {
	cardReader
	prefix, answer []byte
}

func (c *foreignCard) Transmit(ctx context.Context, command []byte) ([]byte, error) {
	if c.prefix != nil && bytes.HasPrefix(command, c.prefix) {
		return bytes.Clone(c.answer), nil
	}
	return c.cardReader.Transmit(ctx, command)
}

func TestProvisionPreservesWhatListOmits(t *testing.T) {
	agreedDomain := append(make([]byte, 10+32), 0x90, 0)
	for name, c := range map[string]struct {
		imported       int
		hasKey         bool
		prefix, answer []byte
	}{
		"one of two shares":     {imported: 1},
		"an agreed key domain":  {2, false, []byte{0x80, 0x52}, agreedDomain},
		"a key but no user PIN": {2, true, []byte{0, 0x20, 0, 0x81}, []byte{0x6A, 0x88}},
	} {
		t.Run(name, func(t *testing.T) {
			ctx, card := t.Context(), &foreignCard{cardReader: cardReader{must(applet.New(applet.Options{}))}}
			device := must(smartcard.Open(ctx, card, smartcard.Options{Types: smartcard.AllTypes()}))
			defer device.Close()
			token := hsm.Token{Device: device, PIN: sourceOf(pin), SOPIN: sourceOf(soPIN)}
			options := hsm.InitOptions{PIN: must(token.PIN(ctx)), SOPIN: must(token.SOPIN(ctx)), Shares: 2}
			check(device.Initialise(ctx, options))
			check(device.Login(ctx, options.PIN))
			for range c.imported {
				must(device.ImportShare(ctx, newDKEK()))
			}
			if c.hasKey {
				must(device.Generate(ctx, 1, hsm.ECDSAP256, hsm.Attributes{}))
			}
			before := must(device.DKEK(ctx))

			card.prefix, card.answer = c.prefix, c.answer
			err := standalone.Provision(ctx, token, newDKEK())
			card.prefix = nil
			check(device.Login(ctx, options.PIN))
			if after := must(device.DKEK(ctx)); !errors.Is(err, hsm.ErrWrongState) || after != before {
				t.Errorf("got error %v and status %+v, want ErrWrongState and %+v", err, after, before)
			}
		})
	}
}
