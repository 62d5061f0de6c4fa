package keys_test

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A blankToken is a PKCS #11 token that is reported as blank, but has an SO-PIN. It rejects every SO-PIN
// that it is sent.
type blankToken struct {
	hsm.Device
	triesLeft int // of the SO-PIN; -1 if unknown
	sent      atomic.Int32
}

func (b *blankToken) Info(ctx context.Context) (hsm.Info, error) {
	info, err := b.Device.Info(ctx)
	info.Kind = "pkcs11"
	return info, err
}

func (b *blankToken) Tries(context.Context) (hsm.PINTries, error) {
	return hsm.PINTries{User: -1, UserMax: -1, SO: b.triesLeft, SOMax: -1}, nil
}

func (b *blankToken) Initialise(context.Context, hsm.InitOptions) error {
	b.sent.Add(1)
	return &hsm.Error{Op: "initialise", Device: "token", Err: &hsm.PINError{SO: true, Left: -1}}
}

// startWithBlankToken starts a node with a blankToken and the given SO-PIN in its source.
func startWithBlankToken(t *testing.T, triesLeft int, soPIN string) (*device.Device, *blankToken) {
	token := &blankToken{Device: soft.NewMemory(soft.Options{}), triesLeft: triesLeft}
	m := nodetest.Start(t, 1).NewMember()
	m.Config.Device = hsm.Token{Device: token, PIN: source(clustertest.CustomPIN), SOPIN: source(soPIN)}
	m.Start()
	return clustertest.DeviceOf(m.Node), token
}

func TestABlankTokenIsSentAWrongSOPINOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		d, token := startWithBlankToken(t, -1, clustertest.CustomSOPIN)
		_ = d.Initialise(t.Context(), "label", 1, func() {})
		err := d.Initialise(t.Context(), "label", 1, func() {})
		if sent := token.sent.Load(); sent != 1 || !errors.Is(err, device.ErrSOPINRejected) {
			t.Errorf("the SO-PIN was sent %d times: %v", sent, err)
		}
		if err := d.EnterSOPIN(clustertest.SecretOf(clustertest.CustomSOPIN)); !errors.Is(err, device.ErrSOPINRejected) {
			t.Errorf("entering the rejected SO-PIN: %v", err)
		}
		if err := d.EnterSOPIN(clustertest.SecretOf("0123456789abcdee")); err != nil {
			t.Errorf("entering another SO-PIN: %v", err)
		}
	})
}

func TestABlankTokenRetainsItsLastSOPINTry(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		d, token := startWithBlankToken(t, 1, clustertest.CustomSOPIN)
		err := d.Initialise(t.Context(), "label", 1, func() {})
		if sent := token.sent.Load(); sent != 0 || !errors.Is(err, device.ErrSOPINLastTry) {
			t.Errorf("the SO-PIN was sent %d times: %v", sent, err)
		}
	})
}

// A token that its owner has initialised is sent no SO-PIN, so the tries of its SO-PIN do not matter.
func TestABlankTokenWithoutSOPINNeedsNoTries(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		d, token := startWithBlankToken(t, 0, "")
		err := d.RejectedPINs().SendIfSafe(t.Context(), token, device.SOPINKind, hsm.NewSecret(nil),
			func() error { return nil })
		if err != nil {
			t.Error(err)
		}
	})
}
