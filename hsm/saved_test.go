package hsm_test

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
)

// strict is a device that compares exactly the bytes that it is sent, like hardware.
type strict struct {
	hsm.Device
	sent int
}

func (s *strict) bare(pin *hsm.Secret) *hsm.Secret {
	s.sent++
	var bare *hsm.Secret
	pin.With(func(p []byte) { bare = hsm.NewSecret(bytes.Clone(p)) })
	return bare
}

func (s *strict) Login(ctx context.Context, pin *hsm.Secret) error {
	return s.Device.Login(ctx, s.bare(pin))
}

func (s *strict) ChangePIN(ctx context.Context, old, new *hsm.Secret) error {
	return s.Device.ChangePIN(ctx, s.bare(old), new)
}

func fromFile(t *testing.T, content string) *hsm.Secret {
	t.Helper()
	path := filepath.Join(t.TempDir(), "pin")
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
	source, err := hsm.ParseSource("file:"+path, "PIN")
	if err != nil {
		t.Fatal(err)
	}
	pin, err := source(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	return pin
}

// The PIN in a file is the same however the file was saved, and costs no try. A PIN that the first
// release set from such a file has the mark in it, and still opens the device.
func TestPINOfSavedFile(t *testing.T) {
	const marked = "\uFEFF314159"
	for _, test := range []struct {
		is, file string
		hardware int // PINs that hardware is sent
		good     bool
	}{
		{"314159", "\uFEFF314159\r\n", 1, true},
		{"314159", " 314159 \n\n", 1, true},
		{marked, "\uFEFF314159\r\n", 2, true},
		{"314159 ", "314159 \n", 2, true},
		{"12345 ", "12345 \n", 2, true}, // the first one is too short
		{"271828", "\uFEFF314159\r\n", 2, false},
		{"271828", "314159\r\n", 1, false},
	} {
		device := initialised(t, test.is, "0123456789abcdef")
		hardware := &strict{Device: device}
		if err := hsm.RefuseDefaultPINs(hardware).Login(t.Context(), fromFile(t, test.file)); (err == nil) != test.good || hardware.sent != test.hardware {
			t.Errorf("%q opened by %q: %v after %d PINs", test.is, test.file, err, hardware.sent)
		}
		device = initialised(t, test.is, "0123456789abcdef")
		if err := device.Login(t.Context(), fromFile(t, test.file)); (err == nil) != test.good {
			t.Errorf("%q opened by %q: %v", test.is, test.file, err)
		}
		if tries, err := device.Tries(t.Context()); err != nil || tries.User < 2 || test.good && tries.User != tries.UserMax {
			t.Errorf("%q opened by %q: %+v, %v", test.is, test.file, tries, err)
		}
	}
}

// A second form of a PIN never takes the last try.
func TestLastTryIsLeft(t *testing.T) {
	device := initialised(t, "271828", "0123456789abcdef")
	if err := device.Login(t.Context(), text("000000")); err == nil {
		t.Fatal("logged in by a wrong PIN")
	}
	hardware := &strict{Device: device}
	err := hsm.RefuseDefaultPINs(hardware).Login(t.Context(), fromFile(t, "\uFEFF314159\r\n"))
	var wrong *hsm.PINError
	if !errors.As(err, &wrong) || wrong.Left != 1 || hardware.sent != 1 {
		t.Errorf("%v after %d PINs", err, hardware.sent)
	}
}

// A PIN with a mark in it is replaced by the same file.
func TestMarkLeavesPIN(t *testing.T) {
	for name, open := range map[string]func(*soft.Device) hsm.Device{
		"software": func(d *soft.Device) hsm.Device { return d },
		"hardware": func(d *soft.Device) hsm.Device { return hsm.RefuseDefaultPINs(&strict{Device: d}) },
	} {
		device := initialised(t, "\uFEFF314159", "0123456789abcdef")
		file := fromFile(t, "\uFEFF314159\r\n")
		if err := open(device).ChangePIN(t.Context(), file, file); err != nil {
			t.Errorf("%s: %v", name, err)
		}
		if err := device.Login(t.Context(), text("314159")); err != nil {
			t.Errorf("%s: the PIN without the mark: %v", name, err)
		}
	}
}

// A PIN in an unknown encoding costs hardware no try. Whichever reading of it a release has set can be replaced.
func TestPINThatIsNotUTF8(t *testing.T) {
	for _, test := range []struct{ is, file string }{
		{"Kölner", "K\xF6lner\r\n"}, {"K\xF6lner", "K\xF6lner\r\n"}, {"5\x80 \x96 gut", "5\x80 \x96 gut"},
		{"3\x001\x004\x00", "3\x001\x004\x00"},
	} {
		device := initialised(t, test.is, "0123456789abcdef")
		file, hardware := fromFile(t, test.file), &strict{Device: device}
		if err := device.Login(t.Context(), file); err != nil {
			t.Errorf("%q in a software device: %v", test.is, err)
		}
		guarded := hsm.RefuseDefaultPINs(hardware)
		for _, err := range []error{
			guarded.Login(t.Context(), file), guarded.ChangePIN(t.Context(), file, file), hsm.CheckPIN(guarded, file),
		} {
			if !errors.Is(err, hsm.ErrBadPINFormat) || hardware.sent != 0 {
				t.Errorf("%q: %v after %d PINs", test.is, err, hardware.sent)
			}
		}
		if err := guarded.ChangePIN(t.Context(), file, text("314159")); err != nil {
			t.Errorf("replacing %q: %v", test.is, err)
		}
	}
}

// soToken records the SO-PINs that it is sent, and accepts any.
type soToken struct {
	hsm.Device
	sent []string
}

func (d *soToken) UnblockPIN(_ context.Context, soPIN, _ *hsm.Secret) error {
	soPIN.With(func(p []byte) { d.sent = append(d.sent, string(p)) })
	return nil
}

func TestSOPINInLatin1CostsNoTry(t *testing.T) {
	var d soToken
	err := hsm.RefuseDefaultPINs(&d).UnblockPIN(t.Context(), fromFile(t, "K\xF6lner Dom\n"), text("314159"))
	if err != nil || len(d.sent) != 1 || d.sent[0] != "Kölner Dom" {
		t.Errorf("sent %q: %v", d.sent, err)
	}
}
