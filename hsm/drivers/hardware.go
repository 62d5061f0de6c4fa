//go:build pkcs11

package drivers

import (
	"context"
	"errors"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/enrol"
)

// HasHardware reports whether this binary has drivers for hardware.
const HasHardware = true

// newTokenWithPINs returns a token with the PIN sources from the URI parameters. Its Device is nil.
func newTokenWithPINs(values map[string]string) (token hsm.Token, err error) {
	if token.PIN, err = optionalSource(values["pin-source"], "PIN"); err == nil {
		token.SOPIN, err = optionalSource(values["so-pin-source"], "SO-PIN")
	}
	return token, err
}

// hardware describes a device before it is opened.
type hardware struct {
	name         string           // kind and serial
	capabilities hsm.Capabilities // what is known without opening the device
	pinRules     hsm.PINRules     // nil if the rules are unknown until the device is open
	enrolled     enrolment
	open         func(context.Context) (hsm.Device, error)
}

// openOrDefer opens the device and checks it against its enrolment record. If that fails in modeWait
// and a retry could help, it returns a device that is opened lazily. In both cases, the returned
// device rejects factory default PINs.
func (h hardware) openOrDefer(ctx context.Context, mode openMode) (hsm.Device, error) {
	open := func(ctx context.Context) (hsm.Device, error) {
		device, err := h.open(ctx)
		if err != nil {
			return nil, err
		}
		if err := h.enrolled.check(ctx, device); err != nil {
			return nil, errors.Join(err, device.Close())
		}
		return device, nil
	}

	device, err := open(ctx)
	wrongEnrolment := errors.Is(err, enrol.ErrOtherDevice) || errors.Is(err, enrol.ErrNoFirmware)
	switch {
	case err == nil:
	case mode == modeWait && ctx.Err() == nil && !wrongEnrolment:
		device = newLazyDevice(h, open)
	default:
		return nil, err
	}
	return hsm.RefuseDefaultPINs(device), nil
}
