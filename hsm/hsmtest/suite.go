package hsmtest

import (
	"bytes"
	"context"
	"crypto/subtle"
	"errors"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
)

// Fixture is a device under test.
type Fixture struct {
	// Device must be blank, or accept SOPIN when the suite initialises it, which erases its keys.
	Device hsm.Device
	// SOPIN is the PIN of the security officer (SO), in a format that the device accepts.
	// The default is "3537363231383830".
	SOPIN string
	// Reopen closes Device and opens the same device again. Leave it nil if the device does not
	// outlive its handle or cannot be opened twice. The tests that need it are then skipped.
	Reopen func(t *testing.T) hsm.Device
}

// Suite configures the conformance tests for one driver.
type Suite struct {
	// Open opens a device and registers a cleanup that closes it. Unless Single is set, a test may
	// call Open more than once, and each call must return a different device.
	Open func(t *testing.T) Fixture
	// Single means that there is only one physical device. Tests that need two are skipped.
	Single bool
	// Peer opens a different kind of device that accepts the same wrapped keys. Keys of the types that
	// both devices support are moved to the peer and back, even if Single is set. If Peer is nil and
	// Single is not set, the keys are moved to a second device from Open.
	Peer func(t *testing.T) Fixture
	// Types lists the key types to test. The default is [hsm.KeyTypes]. The device must refuse the
	// types that are not in its capabilities.
	Types []hsm.KeyType
	// SpendSOTries enables the tests that present wrong SO-PINs, which permanently consume tries on a card.
	SpendSOTries bool
	// NoSO means that the device's owner has initialised it, with the PIN 648219, and that programs
	// cannot log in as its SO. Nothing that needs the SO is tested.
	NoSO bool
	// NeverBlocks means that the device does not count wrong PINs, like software that emulates
	// hardware.
	NeverBlocks bool
	// Plain means that the device need not implement the optional interfaces [hsm.Peeker] and
	// [hsm.SOPINChanger]. Otherwise the suite requires Peeker and, unless NoSO is set, SOPINChanger.
	Plain bool
}

// Run checks that a driver fulfils the contract of [hsm.Device]. It erases the devices that it tests.
func Run(t *testing.T, suite Suite) {
	if suite.Types == nil {
		suite.Types = hsm.KeyTypes()
	}
	t.Run("Identity", suite.testIdentity)
	if !suite.NoSO {
		t.Run("Blank", suite.testBlank)
	}
	t.Run("Initialise", suite.testInitialise)
	t.Run("Shares", suite.testShares)
	t.Run("PIN", suite.testPIN)
	if !suite.NoSO {
		t.Run("SOPIN", suite.testSOPIN)
		t.Run("NewSOPIN", suite.testNewSOPIN)
	}
	if !suite.Plain {
		t.Run("Peek", suite.testPeek)
	}
	t.Run("Slots", suite.testSlots)
	t.Run("Attributes", suite.testAttributes)
	t.Run("Keys", suite.testKeys)
	t.Run("Blobs", suite.testBlobs)
	t.Run("Random", suite.testRandom)
	t.Run("Context", suite.testContext)
	t.Run("Reopen", suite.testReopen)
	t.Run("Concurrency", suite.testConcurrency)
	t.Run("Close", suite.testClose)
}

func (s Suite) testIdentity(t *testing.T) {
	b, _ := s.open(t)
	info, err := b.Info(t.Context())
	b.must(err, "Info")
	if info.Kind == "" || info.Serial == "" || info.Slots < 1 {
		t.Errorf("kind %q, serial %q, %d slots: all three are needed", info.Kind, info.Serial, info.Slots)
	}
	again, err := b.Info(t.Context())
	b.must(err, "Info")
	if again.Serial != info.Serial {
		t.Errorf("the serial changed from %q to %q", info.Serial, again.Serial)
	}
	c := b.Capabilities()
	if len(c.BlobKinds) == 0 || slices.Contains(c.BlobKinds, "") || len(c.Types) == 0 {
		t.Errorf("capabilities name no kind of blob or no type: %+v", c)
	}
	for _, keyType := range c.Types {
		if !slices.Contains(hsm.KeyTypes(), keyType) {
			t.Errorf("unknown type %q among the capabilities", keyType)
		}
	}
	if s.Single {
		return
	}
	other, _ := s.open(t)
	if second, err := other.Info(t.Context()); err != nil || second.Serial == info.Serial {
		t.Errorf("two devices share the serial %q (%v)", second.Serial, err)
	}
}

func (s Suite) testBlank(t *testing.T) {
	b, _ := s.open(t)
	info, err := b.Info(t.Context())
	b.must(err, "Info")
	if info.State != hsm.Blank {
		t.Skipf("the device is %s, not blank", info.State)
	}
	b.wantErr(b.Login(t.Context(), secretOf(userPIN)), hsm.ErrNotInitialised, "Login")
	_, err = b.List(t.Context())
	b.wantErr(err, hsm.ErrNotInitialised, "List")
	_, err = b.createKey(t.Context(), 1, s.fastKeyType(b), hsm.Attributes{})
	b.wantErr(err, hsm.ErrNotInitialised, "Generate")
}

func (s Suite) testInitialise(t *testing.T) {
	b, _ := s.open(t)
	good := func() hsm.InitOptions {
		return hsm.InitOptions{SOPIN: secretOf(b.soPIN), PIN: secretOf(userPIN), Shares: 1}
	}
	for _, c := range []struct {
		name   string
		change func(o *hsm.InitOptions)
		want   error
	}{
		{"no shares", func(o *hsm.InitOptions) { o.Shares = 0 }, hsm.ErrBadInput},
		{"256 shares", func(o *hsm.InitOptions) { o.Shares = 256 }, hsm.ErrBadInput},
		{"11 tries", func(o *hsm.InitOptions) { o.Tries = 11 }, hsm.ErrBadInput},
		{"long label", func(o *hsm.InitOptions) { o.Label = string(make([]byte, 33)) }, hsm.ErrBadInput},
		{"short PIN", func(o *hsm.InitOptions) { o.PIN = secretOf("12345") }, hsm.ErrBadPINFormat},
		{"long PIN", func(o *hsm.InitOptions) { o.PIN = secretOf("1234567890123456") }, hsm.ErrBadPINFormat},
		{"no PIN", func(o *hsm.InitOptions) { o.PIN = nil }, hsm.ErrBadPINFormat},
		{"SO-PIN that is not hexadecimal", func(o *hsm.InitOptions) { o.SOPIN = secretOf("35373632318838xy") },
			hsm.ErrBadPINFormat},
		{"short SO-PIN", func(o *hsm.InitOptions) { o.SOPIN = secretOf("1234567") }, hsm.ErrBadPINFormat},
	} {
		o := good()
		c.change(&o)
		if c.want == hsm.ErrBadPINFormat &&
			hsm.CheckPIN(b.Device, o.PIN) == nil && hsm.CheckSOPIN(b.Device, o.SOPIN) == nil {
			continue // the device has rules of its own
		}
		b.wantErr(b.Initialise(t.Context(), o), c.want, c.name)
	}
	o := good()
	o.Label = "one"
	b.must(b.Initialise(t.Context(), o), "Initialise")
	b.wantState(hsm.SharesMissing)
	info, err := b.Info(t.Context())
	b.must(err, "Info")
	if info.Label != "one" || info.LoggedIn {
		t.Errorf("label %q, logged in %v after Initialise", info.Label, info.LoggedIn)
	}
	tries, err := b.Tries(t.Context())
	b.must(err, "Tries")
	if tries.User != 3 && tries.User != -1 {
		t.Errorf("%d tries by default, want 3", tries.User)
	}

	// A second Initialise deletes all keys, needs the same SO-PIN, and keeps the serial.
	b.prepare(nil)
	b.generate(1, s.fastKeyType(b))
	b.init(1)
	b.wantState(hsm.SharesMissing)
	b.login()
	if objects := b.list(); len(objects) != 0 {
		t.Errorf("%d keys survived Initialise", len(objects))
	}
	if second, err := b.Info(t.Context()); err != nil || second.Serial != info.Serial {
		t.Errorf("Initialise changed the serial to %q (%v)", second.Serial, err)
	}
}

func (s Suite) testShares(t *testing.T) {
	b, _ := s.open(t)
	ctx := t.Context()
	const n = 3
	shares, sum := make([][]byte, n), make([]byte, hsm.ShareSize)
	for i := range shares {
		shares[i] = random(hsm.ShareSize)
		subtle.XORBytes(sum, sum, shares[i])
	}
	token, err := keyblob.TokenBlob{Type: keyblob.TypeAES, Wrapped: random(24)}.Bytes()
	b.must(err, "a token's blob")
	b.init(n)
	_, err = b.ImportShare(ctx, hsm.NewSecret(bytes.Clone(shares[0])))
	b.wantErr(err, hsm.ErrNotLoggedIn, "ImportShare before login")
	for _, order := range [][]int{{0, 1, 2}, {2, 0, 1}} {
		b.init(n)
		b.login()
		_, err = b.ImportShare(ctx, hsm.NewSecret(random(31)))
		b.wantErr(err, hsm.ErrBadInput, "a share of 31 bytes")
		for i, which := range order {
			_, err := b.createKey(ctx, 1, s.fastKeyType(b), hsm.Attributes{})
			b.wantErr(err, hsm.ErrSharesMissing, "Generate with shares missing")
			for _, blob := range [][]byte{random(400), token} {
				_, err = b.Unwrap(ctx, 1, blob, hsm.Attributes{})
				b.wantErr(err, hsm.ErrSharesMissing, "Unwrap with shares missing")
			}
			share := hsm.NewSecret(bytes.Clone(shares[which]))
			status, err := b.ImportShare(ctx, share)
			b.must(err, "ImportShare")
			if !share.Equal(hsm.NewSecret(bytes.Clone(shares[which]))) {
				t.Error("ImportShare changed the caller's share")
			}
			if status.Shares != n || status.Missing != n-1-i || (status.Missing > 0 && status.KCV != hsm.KCV{}) {
				t.Errorf("after %d of %d shares: %+v", i+1, n, status)
			}
		}
		b.wantState(hsm.Ready)
		status, err := b.DKEK(ctx)
		b.must(err, "DKEK")
		if want := (hsm.DKEKStatus{Shares: n, KCV: kcv(sum)}); status != want {
			t.Errorf("in order %v: DKEK is %+v, want %+v", order, status, want)
		}
		_, err = b.ImportShare(ctx, hsm.NewSecret(bytes.Clone(shares[0])))
		b.wantErr(err, hsm.ErrTooManyShares, "a fourth share")
	}
}

func (s Suite) testRandom(t *testing.T) {
	b := s.openReady(t, nil)
	one, err := b.Random(t.Context(), hsm.MaxRandom)
	b.must(err, "Random")
	two, err := b.Random(t.Context(), hsm.MaxRandom)
	b.must(err, "Random")
	if len(one) != hsm.MaxRandom || bytes.Equal(one, two) {
		t.Error("Random is short or repeats itself")
	}
	none, err := b.Random(t.Context(), 0)
	if err != nil || len(none) != 0 {
		t.Errorf("Random(0): %d bytes, %v", len(none), err)
	}
	_, err = b.Random(t.Context(), hsm.MaxRandom+1)
	b.wantErr(err, hsm.ErrTooLarge, "too many random bytes")
	_, err = b.Random(t.Context(), -1)
	b.wantErr(err, hsm.ErrBadInput, "a negative number of random bytes")
}

func (s Suite) testContext(t *testing.T) {
	b := s.openReady(t, nil)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := b.createKey(ctx, 1, s.fastKeyType(b), hsm.Attributes{}); !errors.Is(err, context.Canceled) {
		t.Errorf("Generate with an ended context: %v", err)
	}
	if err := b.Login(ctx, secretOf("000000")); !errors.Is(err, context.Canceled) {
		t.Errorf("Login with an ended context: %v", err)
	}
	if objects := b.list(); len(objects) != 0 {
		t.Error("a key was made for an ended context")
	}
}

func (s Suite) testClose(t *testing.T) {
	b := s.openReady(t, nil)
	b.generate(1, s.fastKeyType(b))
	b.must(b.Close(), "Close")
	b.must(b.Close(), "a second Close")
	_, err := b.List(t.Context())
	b.wantErr(err, hsm.ErrGone, "List after Close")
	_, err = b.Info(t.Context())
	b.wantErr(err, hsm.ErrGone, "Info after Close")
	b.wantErr(b.Sync(t.Context()), hsm.ErrGone, "Sync after Close")
	b.wantErr(b.Login(t.Context(), secretOf(userPIN)), hsm.ErrGone, "Login after Close")
}
