package hsm

import (
	"context"
	"crypto/subtle"
	"errors"
	"fmt"
)

// The PIN and SO-PIN with which the SmartCard-HSM's manuals initialise a card. They are public.
const (
	DefaultPIN   = "648219"
	DefaultSOPIN = "3537363231383830"
)

var (
	// ErrDefaultPIN means that the PIN is one of the above, so it was not sent.
	ErrDefaultPIN = errors.New("this is the PIN of the manuals, which everybody knows")
	// ErrFewTries means that a wrong guess would leave too few tries.
	ErrFewTries = errors.New("too few tries are left to guess a PIN")
)

// RefuseDefaultPINs returns the device with an additional rule: the PINs of the manuals are not
// sent, [ErrDefaultPIN]. They are accepted only as the old PINs in ChangePIN and ChangeSOPIN,
// so that they can be replaced. A [SOPINChanger] or [Peeker] stays one, and the device's
// [PINRules] hold.
func RefuseDefaultPINs(device Device) Device { return known{device} }

// known is a device whose first PINs are public.
type known struct{ Device }

func (k known) Login(ctx context.Context, pin *Secret) error {
	if isDefaultPIN(pin) {
		return k.refuse(ctx, "login", "PIN")
	}
	return sendInBothForms(pin, func(pin *Secret) error { return k.Device.Login(ctx, pin) })
}

func (k known) ChangePIN(ctx context.Context, old, new *Secret) error {
	if isDefaultPIN(new) {
		return k.refuse(ctx, "change PIN", "new PIN")
	}
	return sendInBothForms(old, func(old *Secret) error { return k.Device.ChangePIN(ctx, old, new) })
}

func (k known) UnblockPIN(ctx context.Context, soPIN, new *Secret) error {
	if isDefaultSOPIN(soPIN) {
		return k.refuse(ctx, "unblock PIN", "SO-PIN")
	}
	if isDefaultPIN(new) {
		return k.refuse(ctx, "unblock PIN", "new PIN")
	}
	return sendInBothForms(soPIN, func(soPIN *Secret) error { return k.Device.UnblockPIN(ctx, soPIN, new) })
}

func (k known) Initialise(ctx context.Context, o InitOptions) error {
	if isDefaultSOPIN(o.SOPIN) {
		return k.refuse(ctx, "initialise", "SO-PIN")
	}
	if isDefaultPIN(o.PIN) {
		return k.refuse(ctx, "initialise", "PIN")
	}
	return sendInBothForms(o.SOPIN, func(soPIN *Secret) error {
		o.SOPIN = soPIN
		return k.Device.Initialise(ctx, o)
	})
}

// ChangeSOPIN calls the underlying device, if it is a SOPINChanger.
func (k known) ChangeSOPIN(ctx context.Context, old, new *Secret) error {
	if isDefaultSOPIN(new) {
		return k.refuse(ctx, "change SO-PIN", "new SO-PIN")
	}
	if changer, ok := k.Device.(SOPINChanger); ok {
		return sendInBothForms(old, func(old *Secret) error { return changer.ChangeSOPIN(ctx, old, new) })
	}
	return &Error{Op: "change SO-PIN", Device: nameOf(ctx, k.Device), Err: ErrUnsupported}
}

// Peek calls the underlying device, if it is a Peeker.
func (k known) Peek(ctx context.Context) ([]Object, error) {
	if peeker, ok := k.Device.(Peeker); ok {
		return peeker.Peek(ctx)
	}
	return nil, &Error{Op: "peek", Device: nameOf(ctx, k.Device), Err: ErrUnsupported}
}

// Attestations calls the underlying device, if it is an Attester. Any other has none.
func (k known) Attestations(ctx context.Context) (map[string][]byte, error) {
	if attester, ok := k.Device.(Attester); ok {
		return attester.Attestations(ctx)
	}
	return nil, nil
}

func (k known) InspectKey(ctx context.Context, slot Slot) (KeyDetails, error) {
	return InspectKey(ctx, k.Device, slot)
}

// TryDKEK calls the underlying device, if it is a Trier.
func (k known) TryDKEK(ctx context.Context) error {
	if trier, ok := k.Device.(Trier); ok {
		return trier.TryDKEK(ctx)
	}
	return nil
}

// ClearDKEK calls the underlying device, if it is a DKEKClearer.
func (k known) ClearDKEK(ctx context.Context) (bool, error) {
	if clearer, ok := k.Device.(DKEKClearer); ok {
		return clearer.ClearDKEK(ctx)
	}
	return false, &Error{Op: "clear DKEK", Device: nameOf(ctx, k.Device), Err: ErrUnsupported}
}

// CheckPIN applies the rules of the underlying device, and refuses the PIN of the manuals.
func (k known) CheckPIN(pin *Secret) error {
	if err := CheckPIN(k.Device, pin); err != nil {
		return err
	}
	if isDefaultPIN(pin) {
		return ErrDefaultPIN
	}
	return nil
}

// CheckSOPIN is CheckPIN for an SO-PIN.
func (k known) CheckSOPIN(soPIN *Secret) error {
	if err := CheckSOPIN(k.Device, soPIN); err != nil {
		return err
	}
	if isDefaultSOPIN(soPIN) {
		return ErrDefaultPIN
	}
	return nil
}

func (k known) refuse(ctx context.Context, op, which string) error {
	return &Error{Op: op, Device: nameOf(ctx, k.Device), Err: ErrDefaultPIN, Detail: "as the " + which + ", which was not sent"}
}

// nameOf names a device in the same way as the device's own errors.
func nameOf(ctx context.Context, device Device) string {
	info, err := device.Info(ctx)
	if err != nil {
		return "device"
	}
	return info.Kind + " " + info.Serial
}

// HasDefaultPIN reports whether the user PIN of a device is still that of the manuals, by
// logging in with it. If the PIN is another one, this costs a try, which the next right PIN
// restores. The device must have at least three tries left, and all of them if it reports its
// maximum. Otherwise nothing is sent and the error is [ErrFewTries], since a guess must not
// bring the PIN near its last try. The caller must ensure that the guess is not repeated.
func HasDefaultPIN(ctx context.Context, device Device) (bool, error) {
	if k, ok := device.(known); ok {
		device = k.Device
	}
	tries, err := device.Tries(ctx)
	if err != nil {
		return false, err
	}
	if tries.User < 3 || tries.UserMax > tries.User {
		return false, &Error{Op: "login", Device: nameOf(ctx, device), Err: ErrFewTries, Detail: fmt.Sprintf("%d of the PIN", tries.User)}
	}
	pin := NewSecret([]byte(DefaultPIN))
	defer pin.Wipe()
	err = device.Login(ctx, pin)
	var wrong *PINError
	if errors.As(err, &wrong) {
		return false, nil
	}
	return err == nil, err
}

func isDefaultPIN(pin *Secret) bool { return isAny(pin, DefaultPIN) }

// isDefaultSOPIN recognises the SO-PIN both as 16 hexadecimal digits and as the 8 bytes that
// they encode.
func isDefaultSOPIN(pin *Secret) bool { return isAny(pin, DefaultSOPIN, defaultSOBytes) }

const defaultSOBytes = "\x35\x37\x36\x32\x31\x38\x38\x30"

func isAny(pin *Secret, texts ...string) (is bool) {
	pin.With(func(p []byte) {
		for _, text := range texts {
			is = is || subtle.ConstantTimeCompare(p, []byte(text)) == 1
		}
	})
	return is
}
