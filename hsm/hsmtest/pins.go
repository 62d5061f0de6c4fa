package hsmtest

import (
	"errors"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
)

// wantPINError checks that err is a rejected PIN with this number of tries left.
func (b *harness) wantPINError(err error, so bool, left int) {
	b.t.Helper()
	var rejected *hsm.PINError
	if !errors.As(err, &rejected) {
		b.t.Fatalf("got %v, want a rejected PIN", err)
	}
	if rejected.SO != so || rejected.Left != left && rejected.Left != -1 {
		b.t.Errorf("rejected with %+v, want SO %v and %d left", *rejected, so, left)
	}
	if left == 0 && !errors.Is(err, hsm.ErrPINBlocked) {
		b.t.Error("the last try is gone and the error is not ErrPINBlocked")
	}
	if errors.Is(err, hsm.ErrSOPINBlocked) != (left == 0 && so) {
		b.t.Errorf("errors.Is(err, ErrSOPINBlocked) is wrong for %+v", *rejected)
	}
}

// shortPIN returns a PIN that the device cannot have.
func (b *harness) shortPIN() string {
	if hsm.CheckPIN(b.Device, secretOf("12345")) == nil { // it has rules of its own
		return "123"
	}
	return "12345"
}

func (b *harness) wantTries(user int) {
	b.t.Helper()
	tries, err := b.Tries(b.t.Context())
	b.must(err, "Tries")
	if tries.User != user && tries.User != -1 {
		b.t.Errorf("%d tries left, want %d", tries.User, user)
	}
}

func (s Suite) testPIN(t *testing.T) {
	b := s.openReady(t, nil)
	ctx := t.Context()
	b.generate(1, s.fastKeyType(b))

	b.wantPINError(b.Login(ctx, secretOf("000000")), false, 2)
	b.wantTries(2)
	_, err := b.List(ctx)
	b.wantErr(err, hsm.ErrNotLoggedIn, "List after a wrong PIN")
	s.checkLoginRequired(b)
	b.login()
	b.wantTries(3)

	// A text that cannot be a PIN is not sent, so it costs no try.
	b.wantErr(b.Login(ctx, secretOf("1")), hsm.ErrBadPINFormat, "Login with one digit")
	b.wantTries(3)

	err = b.ChangePIN(ctx, secretOf("000000"), secretOf("111111"))
	if s.NoSO && errors.Is(err, hsm.ErrUnsupported) { // its owner changes the PIN with the vendor's tool
		return
	}
	b.wantPINError(err, false, 2)
	b.wantErr(b.ChangePIN(ctx, secretOf(userPIN), secretOf(b.shortPIN())),
		hsm.ErrBadPINFormat, "ChangePIN to a short one")
	b.must(b.ChangePIN(ctx, secretOf(userPIN), secretOf("111111")), "ChangePIN")
	b.wantTries(3)
	b.wantPINError(b.Login(ctx, secretOf(userPIN)), false, 2)
	b.must(b.Login(ctx, secretOf("111111")), "Login with the changed PIN")

	if s.NoSO {
		b.must(b.ChangePIN(ctx, secretOf("111111"), secretOf(userPIN)), "ChangePIN back")
		return
	}
	if !s.NeverBlocks {
		b.blockPIN()
	}
	b.must(b.UnblockPIN(ctx, secretOf(b.soPIN), secretOf(userPIN)), "UnblockPIN")
	b.wantTries(3)
	b.login()
	if objects := b.list(); len(objects) != 1 {
		t.Errorf("%d keys after unblocking, want 1", len(objects))
	}
}

// blockPIN uses up every try.
func (b *harness) blockPIN() {
	b.t.Helper()
	ctx := b.t.Context()
	for left := 2; left >= 0; left-- {
		b.wantPINError(b.Login(ctx, secretOf("000000")), false, left)
	}
	b.wantErr(b.Login(ctx, secretOf("111111")), hsm.ErrPINBlocked, "Login when blocked")
	b.wantErr(b.ChangePIN(ctx, secretOf("111111"), secretOf("222222")), hsm.ErrPINBlocked, "ChangePIN when blocked")
	b.wantTries(0)
}

// checkLoginRequired checks that every operation with keys is refused without a login, also for an
// empty slot: the error must not reveal which slots are used.
func (s Suite) checkLoginRequired(b *harness) {
	b.t.Helper()
	ctx := b.t.Context()
	for _, slot := range []hsm.Slot{1, 2} {
		for what, do := range map[string]func() error{
			"DKEK": func() error { _, err := b.DKEK(ctx); return err },
			"Generate": func() error {
				_, err := b.createKey(ctx, slot, s.fastKeyType(b), hsm.Attributes{})
				return err
			},
			"Delete":  func() error { return b.Delete(ctx, slot) },
			"Wrap":    func() error { _, err := b.Wrap(ctx, slot, ""); return err },
			"Unwrap":  func() error { _, err := b.Unwrap(ctx, slot, nil, hsm.Attributes{}); return err },
			"Sign":    func() error { _, err := b.Sign(ctx, slot, nil, hsm.SignOptions{}); return err },
			"Decrypt": func() error { _, err := b.Decrypt(ctx, slot, nil, hsm.DecryptOptions{}); return err },
			"ECDH":    func() error { _, err := b.ECDH(ctx, slot, nil); return err },
			"Seal":    func() error { _, err := b.Seal(ctx, slot, nil, nil); return err },
			"Open":    func() error { _, err := b.Device.Open(ctx, slot, nil, nil); return err },
			"CMAC":    func() error { _, err := b.CMAC(ctx, slot, nil); return err },
			"Random":  func() error { _, err := b.Random(ctx, 1); return err },
		} {
			b.wantErr(do(), hsm.ErrNotLoggedIn, what+" without login")
		}
	}
}

func (s Suite) testSOPIN(t *testing.T) {
	if !s.SpendSOTries {
		t.Skip("wrong SO-PINs are not allowed on this device")
	}
	b := s.openReady(t, nil)
	ctx := t.Context()
	wrongSO := strings.Repeat("0", len(b.soPIN))
	b.generate(1, s.fastKeyType(b))
	tries, err := b.Tries(ctx)
	b.must(err, "Tries")
	left := tries.SO
	spend := func(err error) {
		t.Helper()
		left--
		b.wantPINError(err, true, left)
	}
	o := hsm.InitOptions{SOPIN: secretOf(wrongSO), PIN: secretOf(userPIN), Shares: 1}
	spend(b.Initialise(ctx, o))
	spend(b.UnblockPIN(ctx, secretOf(wrongSO), secretOf("111111")))
	b.wantErr(b.UnblockPIN(ctx, secretOf("abc"), secretOf("111111")), hsm.ErrBadPINFormat, "a short SO-PIN")
	b.wantState(hsm.Ready)
	b.login()
	if objects := b.list(); len(objects) != 1 {
		t.Errorf("a refused Initialise left %d keys of 1", len(objects))
	}
	if tries, err := b.Tries(ctx); err != nil || tries.User != 3 && tries.User != -1 {
		t.Errorf("a refused UnblockPIN changed the tries to %d (%v)", tries.User, err)
	}
}

// testNewSOPIN tests devices whose SO-PIN can be replaced: only the new one is accepted, and the
// keys stay.
func (s Suite) testNewSOPIN(t *testing.T) {
	b := s.openReady(t, nil)
	changer, ok := b.Device.(hsm.SOPINChanger)
	if !ok && s.Plain {
		return
	}
	if !ok {
		t.Fatal("this device is no hsm.SOPINChanger")
	}
	ctx := t.Context()
	other := "0123456789abcdef"[:min(16, len(b.soPIN))]
	b.generate(1, s.fastKeyType(b))
	b.wantErr(changer.ChangeSOPIN(ctx, secretOf(b.soPIN), secretOf(b.shortPIN())),
		hsm.ErrBadPINFormat, "a short new SO-PIN")
	b.must(changer.ChangeSOPIN(ctx, secretOf(b.soPIN), secretOf(other)), "ChangeSOPIN")
	if s.SpendSOTries {
		b.wantPINError(changer.ChangeSOPIN(ctx, secretOf(b.soPIN), secretOf(other)), true, 14)
	}
	b.must(b.UnblockPIN(ctx, secretOf(other), secretOf(userPIN)), "UnblockPIN with the new SO-PIN")
	b.must(changer.ChangeSOPIN(ctx, secretOf(other), secretOf(b.soPIN)), "ChangeSOPIN back")
	b.login()
	if objects := b.list(); len(objects) != 1 {
		t.Errorf("another SO-PIN left %d keys of 1", len(objects))
	}
}
