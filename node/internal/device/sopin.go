package device

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/operr"
)

// This file manages the SO-PIN (security officer's PIN), which is needed to initialise the device
// and to unblock its user PIN. The SO-PIN comes from a source in the device's URI (so-pin-source),
// or an operator enters it. A software device can also derive it from the seal secret. An entered
// SO-PIN is held in memory and is discarded when it is used. If it will soon be needed again, the caller
// can put it back with [Device.RetainSOPIN].

var (
	// ErrNoSOPIN indicates that the SO-PIN is required, but none was entered and no source is
	// configured.
	ErrNoSOPIN = errors.New("the device's SO-PIN is required: enter it, or add so-pin-source to the device's URI")

	// ErrSOPINRejected indicates that an SO-PIN was not sent because the device has rejected it
	// before, or may have. It also matches [ErrPINRejected].
	ErrSOPINRejected = error(soPINError{ErrPINRejected,
		"the device rejected this SO-PIN before, so it was not sent again: " +
			hints.For(cause.SOPINRejectedBefore)})

	// ErrSOPINLastTry indicates that an SO-PIN was not sent because one more wrong try would block it
	// permanently. It also matches [ErrPINLastTry].
	ErrSOPINLastTry = error(soPINError{ErrPINLastTry,
		"the SO-PIN was not sent, because one more wrong attempt would block it permanently: use another device"})
)

// A soPINError is the SO-PIN's variant of an error about the user PIN. It has its own message, but
// matches that error in [errors.Is].
type soPINError struct {
	sentinel error // the corresponding error for the user PIN
	message  string
}

func (e soPINError) Error() string        { return e.message }
func (e soPINError) Is(target error) bool { return target == e.sentinel }

// A soPINNeededError replaces [ErrNoSOPIN] after the device has rejected an SO-PIN, so that the
// operator learns why it must be entered again. rejection is the text of the device's error.
type soPINNeededError struct{ rejection string }

func (e soPINNeededError) Error() string {
	return "the device rejected the SO-PIN that was entered (" + e.rejection + "): enter the correct one"
}

func (soPINNeededError) Is(target error) bool { return target == ErrNoSOPIN }

// fetchSOPIN returns the entered SO-PIN and removes it from d, so that it is used only once. If none
// was entered, it reads the configured source. The caller must wipe the result.
func (d *Device) fetchSOPIN(ctx context.Context) (*hsm.Secret, error) {
	if entered := d.enteredSOPIN.Swap(nil); entered != nil {
		return entered, nil
	}
	if d.token.SOPIN != nil { // the configured source
		return readPIN(ctx, d.token.SOPIN, "SO-PIN")
	}
	if rejection := d.soPINRejection.Load(); rejection != nil {
		return nil, soPINNeededError{rejection.Error()}
	}
	return nil, ErrNoSOPIN
}

// recordSOPINResult records whether the device rejected the SO-PIN, so that fetchSOPIN can explain why
// it is needed again. err is the result of an operation that sent the SO-PIN. Success clears the record,
// and an unrelated error leaves it unchanged.
func (d *Device) recordSOPINResult(err error) {
	var wrongPINErr *hsm.PINError
	if errors.As(err, &wrongPINErr) && wrongPINErr.SO {
		d.soPINRejection.Store(wrongPINErr)
	} else if err == nil {
		d.soPINRejection.Store(nil)
	}
}

// EnterSOPIN stores a copy of soPIN for the next [Device.Initialise] or [Device.UnblockPIN]. It
// refuses an SO-PIN that is not acceptable, for example malformed, and one that the device has rejected
// before. It does not send the SO-PIN, so success does not mean that it is correct.
func (d *Device) EnterSOPIN(soPIN *hsm.Secret) error {
	const action = "enter SO-PIN"
	if err := hsm.CheckSOPIN(d.rawDevice, soPIN); err != nil {
		if errors.Is(err, hsm.ErrDefaultPIN) {
			d.setDefaultSOPINEntered(true)
		}
		return fmt.Errorf("node: SO-PIN: %w", err)
	}
	// Earlier rejections do not apply to a blank device that accepts any SO-PIN as its new one.
	if h := d.health.Load(); h != nil && !cannotRejectSOPIN(h.Info, soPIN) {
		rejected, err := d.rejectedPINs.wasRejected(SOPINKind, h.Info.Serial, soPIN)
		if err != nil {
			return operr.Wrap(err, action)
		}
		if rejected {
			return operr.Wrap(ErrSOPINRejected, action)
		}
	}
	d.soPINRejection.Store(nil)
	d.setDefaultSOPINEntered(false)
	previous := d.enteredSOPIN.Swap(soPIN.Clone())
	previous.Wipe()
	return nil
}

// retainedSOPINTTL is how long RetainSOPIN retains an SO-PIN that is not used.
const retainedSOPINTTL = 24 * time.Hour

// EnteredSOPIN returns a copy of the entered SO-PIN, which is empty if there is none. The caller
// must wipe the result.
func (d *Device) EnteredSOPIN() *hsm.Secret { return d.enteredSOPIN.Load().Clone() }

// RetainSOPIN stores a copy of soPIN as the entered SO-PIN, for at most retainedSOPINTTL. This saves
// the operator from entering it again when the device has to be initialised twice in succession, as
// when a replacement device is provisioned and a rekey follows.
//
// RetainSOPIN does nothing if soPIN is empty, or if another SO-PIN has been entered.
func (d *Device) RetainSOPIN(soPIN *hsm.Secret) {
	retained := soPIN.Clone()
	if retained.Len() == 0 {
		retained.Wipe()
		return
	}
	if stored := d.enteredSOPIN.CompareAndSwap(nil, retained); !stored {
		retained.Wipe()
		return
	}
	time.AfterFunc(retainedSOPINTTL, func() {
		// If the copy has been used or replaced, it was wiped at that time.
		if d.enteredSOPIN.CompareAndSwap(retained, nil) {
			retained.Wipe()
		}
	})
}

// SOPINState returns whether an operator still has to enter the SO-PIN. No entry is needed if the
// device can be initialised without an SO-PIN, or if the configured source can be read. SOPINState
// sends nothing to the device.
func (d *Device) SOPINState(ctx context.Context) api.SOPINState {
	if !hsm.NeedsSOPIN(d.rawDevice) {
		return api.SOPINUnneeded
	}
	if d.token.SOPIN != nil {
		soPIN, err := readPIN(ctx, d.token.SOPIN, "SO-PIN")
		soPIN.Wipe()
		if err == nil {
			return api.SOPINUnneeded
		}
	}
	if d.enteredSOPIN.Load() != nil {
		return api.SOPINEntered
	}
	return api.SOPINMissing
}
