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

// hardware describes a device before it is opened.
type hardware struct {
	name         string           // kind and serial
	capabilities hsm.Capabilities // what is known without opening the device
	pinRules     hsm.PINRules     // nil if the rules are unknown until the device is open
	enrolled     enrolment        // record of the backup and restore test that the device passed, if any
	open         func(context.Context) (hsm.Device, error)
}

// openOrDefer opens the device and checks that the enrolment record belongs to it.
//
// modeWait lets a node start while its device is unavailable. If the open fails in that mode and
// a retry could help, openOrDefer returns a device that is opened lazily. In both cases, the
// returned device rejects factory default PINs.
func (h hardware) openOrDefer(ctx context.Context, mode openMode) (hsm.Device, error) {
	openAndCheck := func(ctx context.Context) (hsm.Device, error) {
		device, err := h.open(ctx)
		if err != nil {
			return nil, err
		}
		if err := h.enrolled.check(ctx, device); err != nil {
			return nil, errors.Join(err, device.Close())
		}
		return device, nil
	}

	device, err := openAndCheck(ctx)
	wrongEnrolment := errors.Is(err, enrol.ErrOtherDevice) || errors.Is(err, enrol.ErrNoFirmware)
	switch {
	case err == nil:
	case mode == modeWait && ctx.Err() == nil && !wrongEnrolment:
		device = newLazyDevice(h, openAndCheck)
	default:
		return nil, err
	}
	return hsm.RefuseDefaultPINs(device), nil
}
