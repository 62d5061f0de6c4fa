package hsm_test

import (
	"context"
	"errors"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
)

func text(s string) *hsm.Secret { return hsm.NewSecret([]byte(s)) }

// initialised returns a device with these PINs, as if another program had initialised it.
func initialised(t *testing.T, pin, soPIN string) *soft.Device {
	t.Helper()
	device := soft.NewMemory(soft.Options{})
	t.Cleanup(func() { device.Close() })
	if err := device.Initialise(t.Context(), hsm.InitOptions{PIN: text(pin), SOPIN: text(soPIN), Shares: 1}); err != nil {
		t.Fatal(err)
	}
	return device
}

// watched counts the PINs that reach the device.
type watched struct {
	*soft.Device
	sent int
}

func (w *watched) Login(ctx context.Context, pin *hsm.Secret) error {
	w.sent++
	return w.Device.Login(ctx, pin)
}

func (w *watched) UnblockPIN(ctx context.Context, soPIN, new *hsm.Secret) error {
	w.sent++
	return w.Device.UnblockPIN(ctx, soPIN, new)
}

func (w *watched) Initialise(ctx context.Context, o hsm.InitOptions) error {
	w.sent++
	return w.Device.Initialise(ctx, o)
}

func TestDefaultPINsAreNotSent(t *testing.T) {
	ctx := t.Context()
	beneath := &watched{Device: initialised(t, hsm.DefaultPIN, hsm.DefaultSOPIN)}
	device := hsm.RefuseDefaultPINs(beneath)
	changer := device.(hsm.SOPINChanger)
	const soBytes = "57621880"
	for what, err := range map[string]error{
		"login":                   device.Login(ctx, text(hsm.DefaultPIN)),
		"login to a new YubiHSM":  device.Login(ctx, text("0001password")),
		"unblock by the SO-PIN":   device.UnblockPIN(ctx, text(hsm.DefaultSOPIN), text("111111")),
		"unblock by its bytes":    device.UnblockPIN(ctx, text(soBytes), text("111111")),
		"unblock to the PIN":      device.UnblockPIN(ctx, text("0000000000000000"), text(hsm.DefaultPIN)),
		"initialise with the PIN": device.Initialise(ctx, hsm.InitOptions{PIN: text(hsm.DefaultPIN), SOPIN: text("0000000000000000"), Shares: 1}),
		"initialise by the SO":    device.Initialise(ctx, hsm.InitOptions{PIN: text("111111"), SOPIN: text(hsm.DefaultSOPIN), Shares: 1}),
		"change to the PIN":       device.ChangePIN(ctx, text("111111"), text(hsm.DefaultPIN)),
		"change to the SO-PIN":    changer.ChangeSOPIN(ctx, text("0000000000000000"), text(hsm.DefaultSOPIN)),
	} {
		var known *hsm.Error
		if !errors.Is(err, hsm.ErrDefaultPIN) || !errors.As(err, &known) || strings.Contains(err.Error(), hsm.DefaultPIN) {
			t.Errorf("%s: %v", what, err)
		}
	}
	if beneath.sent != 0 {
		t.Errorf("%d PINs were sent", beneath.sent)
	}
	// The methods that replace these PINs accept them.
	if err := device.ChangePIN(ctx, text(hsm.DefaultPIN), text("271828")); err != nil {
		t.Error(err)
	}
	if err := changer.ChangeSOPIN(ctx, text(hsm.DefaultSOPIN), text("0123456789abcdef")); err != nil {
		t.Error(err)
	}
	if err := device.Login(ctx, text("271828")); err != nil {
		t.Error(err)
	}
	if err := device.UnblockPIN(ctx, text("0123456789abcdef"), text("314159")); err != nil {
		t.Error(err)
	}
}

func TestHasDefaultPIN(t *testing.T) {
	ctx := t.Context()
	device := initialised(t, hsm.DefaultPIN, hsm.DefaultSOPIN)
	if is, err := hsm.HasDefaultPIN(ctx, hsm.RefuseDefaultPINs(device)); !is || err != nil {
		t.Errorf("of a device with it: %v, %v", is, err)
	}
	other := initialised(t, "271828", hsm.DefaultSOPIN)
	if is, err := hsm.HasDefaultPIN(ctx, other); is || err != nil {
		t.Errorf("of a device without: %v, %v", is, err)
	}
	for range 2 { // the guess has cost a try, so no other guess is made
		if _, err := hsm.HasDefaultPIN(ctx, other); !errors.Is(err, hsm.ErrFewTries) {
			t.Errorf("a second guess: %v", err)
		}
	}
	if tries, err := other.Tries(ctx); err != nil || tries.User != 2 {
		t.Errorf("%+v, %v", tries, err)
	}
}
