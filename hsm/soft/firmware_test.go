package soft_test

import (
	"bytes"
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/soft"
)

// Every comparison of an old and new PIN costs a try, whatever their lengths.
func TestFirmwareChangePINAlwaysCosts(t *testing.T) {
	const right = "7654321"
	for _, c := range []struct {
		both string
		left int // afterwards; 3 where the input was refused before any comparison
	}{
		{right + "123456789012345", 3}, // the right PIN restores all tries
		{"0000000" + "123456789012345", 2},
		{"000000000000000" + "123456789012345", 2},
		{"000000000000000" + "1234567890123456", 3}, // too long for two PINs
		{right + "12345678901234567890123456", 3},
		{"12345678901", 3},
	} {
		device := soft.NewMemory(soft.Options{})
		defer device.Close()
		options := hsm.InitOptions{PIN: hsm.NewSecret([]byte(right)), SOPIN: hsm.NewSecret([]byte("12345678")), Shares: 1}
		if err := device.Initialise(t.Context(), options); err != nil {
			t.Fatal(err)
		}
		err := device.Firmware().ChangePIN(t.Context(), hsm.NewSecret([]byte(c.both)))
		tries, _ := device.Tries(t.Context())
		var rejected *hsm.PINError
		if tries.User != c.left || errors.As(err, &rejected) != (c.left < 3) {
			t.Errorf("%s: %v, %d tries left, want %d", c.both, err, tries.User, c.left)
		}
	}
}

// What a card can do and the user of a device cannot obeys the same rules.
func TestFirmware(t *testing.T) {
	ctx := t.Context()
	device := soft.NewMemory(soft.Options{})
	defer device.Close()
	firmware := device.Firmware()
	secret := func(s string) *hsm.Secret { return hsm.NewSecret([]byte(s)) }
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	if _, err := firmware.ImportShare(ctx, hsm.NewSecret(make([]byte, 32))); !errors.Is(err, hsm.ErrNotInitialised) {
		t.Errorf("a share for a blank device: %v", err)
	}
	must(device.Initialise(ctx, hsm.InitOptions{PIN: secret("123456"), SOPIN: secret("12345678"), Shares: 1}))
	status, err := firmware.ImportShare(ctx, hsm.NewSecret(make([]byte, 32)))
	must(err)
	if asked, err := firmware.DKEK(); err != nil || asked != status || status.Missing != 0 {
		t.Errorf("%+v and %+v, %v", status, asked, err)
	}

	// PINs: the right split is found, at the cost of one try.
	must(firmware.ChangePIN(ctx, secret("123456"+"7654321")))
	var rejected *hsm.PINError
	if err := firmware.ChangePIN(ctx, secret("0000000"+"7654321")); !errors.As(err, &rejected) || rejected.Left != 2 {
		t.Errorf("got %v", err)
	}
	must(device.Login(ctx, secret("7654321")))
	must(firmware.ChangeSOPIN(ctx, secret("12345678"), secret("87654321")))
	must(firmware.CheckSOPIN(ctx, secret("87654321")))
	if err := firmware.CheckSOPIN(ctx, secret("12345678")); !errors.As(err, &rejected) || !rejected.SO || rejected.Left != 14 {
		t.Errorf("got %v", err)
	}

	// The blob has the algorithm list, and the operations use the right key.
	_, err = device.Generate(ctx, 1, hsm.AES128, hsm.Attributes{})
	must(err)
	blob, err := firmware.Wrap(ctx, 1, []byte{0x10, 0x92})
	must(err)
	if header, err := keyblob.ParseHeader(blob); err != nil || !bytes.Equal(header.Algorithms, []byte{0x10, 0x92}) {
		t.Errorf("%+v, %v", header, err)
	}
	plain := make([]byte, 32)
	sealed, err := firmware.CBC(ctx, 1, false, plain)
	must(err)
	back, err := firmware.CBC(ctx, 1, true, sealed)
	if err != nil || !bytes.Equal(back, plain) || bytes.Equal(sealed, plain) {
		t.Errorf("%x, %x, %v", sealed, back, err)
	}
	if _, err := firmware.CBC(ctx, 1, false, plain[:15]); !errors.Is(err, hsm.ErrBadInput) {
		t.Errorf("part of a block: %v", err)
	}
	if _, err := firmware.RSA(ctx, 1, plain); !errors.Is(err, hsm.ErrBadInput) {
		t.Errorf("RSA with an AES key: %v", err)
	}

	firmware.Logout()
	if _, found := firmware.Object(1); !found || len(firmware.Objects()) != 1 {
		t.Error("a card must list this key without login")
	}
	for _, err := range []error{
		func() error { _, err := firmware.Wrap(ctx, 1, nil); return err }(),
		func() error { _, err := firmware.CBC(ctx, 1, false, plain); return err }(),
		func() error { _, err := firmware.RSA(ctx, 1, plain); return err }(),
	} {
		if !errors.Is(err, hsm.ErrNotLoggedIn) {
			t.Errorf("after Logout: %v", err)
		}
	}
}
