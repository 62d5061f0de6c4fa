//go:build pkcs11 && linux

package pkcs11_test

import (
	"context"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testyubihsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
)

// suitePINs translates the PINs of the conformance suite, which have six digits, into those of a YubiHSM.
type suitePINs struct{ *pkcs11.Device }

// translate returns the device's PIN for the suite's. Other PINs of six digits become valid, but wrong.
func (suitePINs) translate(suitePIN *hsm.Secret) (devicePIN *hsm.Secret) {
	if suitePIN == nil {
		return nil
	}
	if suitePIN.Equal(text(pin)) {
		return text(testyubihsm.PIN)
	}
	suitePIN.With(func(digits []byte) { devicePIN = text("0001pw" + string(digits)) })
	return devicePIN
}

func (d suitePINs) CheckPIN(pin *hsm.Secret) error { return d.Device.CheckPIN(d.translate(pin)) }

func (d suitePINs) Login(ctx context.Context, pin *hsm.Secret) error {
	return d.Device.Login(ctx, d.translate(pin))
}

func (d suitePINs) ChangePIN(ctx context.Context, old, new *hsm.Secret) error {
	return d.Device.ChangePIN(ctx, d.translate(old), d.translate(new))
}

func (d suitePINs) Initialise(ctx context.Context, o hsm.InitOptions) error {
	o.PIN = d.translate(o.PIN)
	return d.Device.Initialise(ctx, o)
}

func TestYubiHSMConformance(t *testing.T) {
	host := testyubihsm.NewHost(t)
	// The driver offers the less common curves only after an enrolment. A YubiHSM has all of them but P-192.
	enrolled := slices.DeleteFunc(hsm.KeyTypes(), func(k hsm.KeyType) bool { return k == hsm.ECDSAP192 })
	hsmtest.Run(t, hsmtest.Suite{NoSO: true, NeverBlocks: true, Plain: true, Open: func(t *testing.T) hsmtest.Fixture {
		options := addYubiHSM(t, host).options
		options.Types = enrolled
		device := open(t, options)
		return hsmtest.Fixture{Device: suitePINs{device}, Reopen: func(t *testing.T) hsm.Device {
			must(t, device.Close())
			return suitePINs{open(t, options)}
		}}
	}})
}
