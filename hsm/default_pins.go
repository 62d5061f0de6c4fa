package hsm

import (
	"context"
	"crypto/subtle"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// The default PIN and SO-PIN, which the SmartCard-HSM manuals use to initialise a card. They are publicly known.
const (
	DefaultPIN   = "648219"
	DefaultSOPIN = "3537363231383830"
)

// yubiHSMFactoryPIN selects the authentication key with which every YubiHSM is shipped.
const yubiHSMFactoryPIN = "0001password"

var (
	// ErrDefaultPIN means that a PIN was not sent to the device because it is [DefaultPIN], [DefaultSOPIN] or a
	// YubiHSM's factory PIN.
	ErrDefaultPIN = errors.New("the publicly known default PIN is not allowed")
	// ErrFewTries means that [HasDefaultPIN] did not try the PIN, because a wrong guess could leave too few tries.
	ErrFewTries = errors.New("too few tries are left to test for the default PIN safely")
)

// RefuseDefaultPINs wraps device so that operations with [DefaultPIN], [DefaultSOPIN] or a YubiHSM's factory PIN
// fail with [ErrDefaultPIN] before the PIN is sent. The defaults are accepted only as the old PIN in ChangePIN
// and ChangeSOPIN, so that they can be replaced. The same applies to a user PIN that is not UTF-8, for which the
// error is [ErrBadPINFormat].
//
// The wrapper forwards [SOPINChanger], [Peeker], [Attester], [KeyInspector], [Trier], [DKEKClearer] and
// [PINRules] to device.
//
// A [Source] normalises the PIN that it reads, for example by trimming white space, but the device's PIN
// may have been set without that step. If device rejects a normalised PIN, the wrapper may therefore retry
// once with the original bytes, which can consume a second try.
func RefuseDefaultPINs(device Device) Device { return defaultPINGuard{device} }

// defaultPINGuard is the wrapper that [RefuseDefaultPINs] returns.
type defaultPINGuard struct{ Device }

func (g defaultPINGuard) Login(ctx context.Context, pin *Secret) error {
	if isDefaultPIN(pin) {
		return g.defaultPINError(ctx, "login", "PIN")
	}
	if err := checkUTF8(pin); err != nil {
		return err
	}
	return tryNormalisedThenRaw(pin, func(pin *Secret) error { return g.Device.Login(ctx, pin) })
}

func (g defaultPINGuard) ChangePIN(ctx context.Context, old, new *Secret) error {
	if isDefaultPIN(new) {
		return g.defaultPINError(ctx, "change PIN", "new PIN")
	}
	if err := checkUTF8(new); err != nil {
		return err
	}
	return tryNormalisedThenRaw(old, func(old *Secret) error { return g.Device.ChangePIN(ctx, old, new) })
}

func (g defaultPINGuard) UnblockPIN(ctx context.Context, soPIN, new *Secret) error {
	if isDefaultSOPIN(soPIN) {
		return g.defaultPINError(ctx, "unblock PIN", "SO-PIN")
	}
	if isDefaultPIN(new) {
		return g.defaultPINError(ctx, "unblock PIN", "new PIN")
	}
	if err := checkUTF8(new); err != nil {
		return err
	}
	return tryNormalisedThenRaw(soPIN, func(soPIN *Secret) error { return g.Device.UnblockPIN(ctx, soPIN, new) })
}

func (g defaultPINGuard) Initialise(ctx context.Context, o InitOptions) error {
	if isDefaultSOPIN(o.SOPIN) {
		return g.defaultPINError(ctx, "initialise", "SO-PIN")
	}
	if isDefaultPIN(o.PIN) {
		return g.defaultPINError(ctx, "initialise", "PIN")
	}
	if err := checkUTF8(o.PIN); err != nil {
		return err
	}
	return tryNormalisedThenRaw(o.SOPIN, func(soPIN *Secret) error {
		o.SOPIN = soPIN
		return g.Device.Initialise(ctx, o)
	})
}

// ChangeSOPIN calls the underlying device, if it is a SOPINChanger.
func (g defaultPINGuard) ChangeSOPIN(ctx context.Context, old, new *Secret) error {
	if isDefaultSOPIN(new) {
		return g.defaultPINError(ctx, "change SO-PIN", "new SO-PIN")
	}
	if secret.Converted(new) != nil && new.Len() != soPINSize {
		return fmt.Errorf("%w: the new SO-PIN must be UTF-8", ErrBadPINFormat)
	}
	if changer, ok := g.Device.(SOPINChanger); ok {
		return tryNormalisedThenRaw(old, func(old *Secret) error { return changer.ChangeSOPIN(ctx, old, new) })
	}
	return &Error{Op: "change SO-PIN", Device: deviceName(ctx, g.Device), Err: ErrUnsupported}
}

// Peek calls the underlying device, if it is a Peeker.
func (g defaultPINGuard) Peek(ctx context.Context) ([]Object, error) {
	if peeker, ok := g.Device.(Peeker); ok {
		return peeker.Peek(ctx)
	}
	return nil, &Error{Op: "peek", Device: deviceName(ctx, g.Device), Err: ErrUnsupported}
}

// Attestations calls the underlying device, if it is an Attester. Otherwise it returns nil.
func (g defaultPINGuard) Attestations(ctx context.Context) (map[string][]byte, error) {
	if attester, ok := g.Device.(Attester); ok {
		return attester.Attestations(ctx)
	}
	return nil, nil
}

func (g defaultPINGuard) InspectKey(ctx context.Context, slot Slot) (KeyDetails, error) {
	return InspectKey(ctx, g.Device, slot)
}

// TryDKEK probes whether the underlying device can hold a DKEK. A device that is not a Trier is assumed to be able to.
func (g defaultPINGuard) TryDKEK(ctx context.Context) error {
	if trier, ok := g.Device.(Trier); ok {
		return trier.TryDKEK(ctx)
	}
	return nil
}

// ClearDKEK calls the underlying device, if it is a DKEKClearer.
func (g defaultPINGuard) ClearDKEK(ctx context.Context) (bool, error) {
	if clearer, ok := g.Device.(DKEKClearer); ok {
		return clearer.ClearDKEK(ctx)
	}
	return false, &Error{Op: "clear DKEK", Device: deviceName(ctx, g.Device), Err: ErrUnsupported}
}

// CheckPIN applies the rules of the underlying device, and also rejects the default PIN and one that is not
// UTF-8.
func (g defaultPINGuard) CheckPIN(pin *Secret) error {
	if err := CheckPIN(g.Device, pin); err != nil {
		return err
	}
	if isDefaultPIN(pin) {
		return ErrDefaultPIN
	}
	return checkUTF8(pin)
}

// CheckSOPIN applies the rules of the underlying device, and also rejects the default SO-PIN.
func (g defaultPINGuard) CheckSOPIN(soPIN *Secret) error {
	if err := CheckSOPIN(g.Device, soPIN); err != nil {
		return err
	}
	if isDefaultSOPIN(soPIN) {
		return ErrDefaultPIN
	}
	return nil
}

func (g defaultPINGuard) defaultPINError(ctx context.Context, op, pinName string) error {
	return &Error{Op: op, Device: deviceName(ctx, g.Device), Err: ErrDefaultPIN,
		Detail: "the " + pinName + " was not sent to the device"}
}

// deviceName returns a device's name in the form that the device's own errors use.
func deviceName(ctx context.Context, device Device) string {
	info, err := device.Info(ctx)
	if err != nil {
		return "device"
	}
	return info.Kind + " " + info.Serial
}

// HasDefaultPIN reports whether a device's user PIN is still [DefaultPIN], by logging in with it.
// A wrong guess consumes one try, which the next successful login restores. The caller must
// ensure that the guess is not repeated.
//
// A guess must not bring the PIN close to being blocked. The device must therefore have at least
// three tries left, and all of its tries if it reports a maximum. Otherwise HasDefaultPIN sends no
// PIN and returns [ErrFewTries].
func HasDefaultPIN(ctx context.Context, device Device) (bool, error) {
	if guard, ok := device.(defaultPINGuard); ok {
		device = guard.Device // the guard would refuse to send the default PIN
	}
	tries, err := device.Tries(ctx)
	if err != nil {
		return false, err
	}
	if tries.User < 3 || tries.UserMax > tries.User {
		return false, &Error{Op: "login", Device: deviceName(ctx, device), Err: ErrFewTries,
			Detail: fmt.Sprintf("PIN tries left: %d", tries.User)}
	}

	pin := NewSecret([]byte(DefaultPIN))
	defer pin.Wipe()
	err = device.Login(ctx, pin)
	var pinErr *PINError
	if errors.As(err, &pinErr) {
		return false, nil
	}
	return err == nil, err
}

func isDefaultPIN(pin *Secret) bool { return equalsAny(pin, DefaultPIN, yubiHSMFactoryPIN) }

// isDefaultSOPIN recognises the SO-PIN both as 16 hexadecimal digits and as the 8 bytes that
// they encode.
func isDefaultSOPIN(pin *Secret) bool { return equalsAny(pin, DefaultSOPIN, defaultSOPINBytes) }

const defaultSOPINBytes = "\x35\x37\x36\x32\x31\x38\x38\x30"

func equalsAny(pin *Secret, candidates ...string) (equal bool) {
	pin.With(func(p []byte) {
		for _, text := range candidates {
			equal = equal || subtle.ConstantTimeCompare(p, []byte(text)) == 1
		}
	})
	return equal
}
