package device

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/operr"
)

var (
	// ErrNoSOPIN: an SO-PIN is needed, and nobody has entered one.
	ErrNoSOPIN = errors.New("the SO-PIN is needed: give the device's URI a so-pin-source, or enter it")
	// ErrSOPINRejected is [ErrPINRejected] for an SO-PIN.
	ErrSOPINRejected = error(soPINError{ErrPINRejected,
		"the device rejected this SO-PIN before, so it was not sent again: enter the right one (nodectl device enter so-pin)"})
	// ErrSOPINLastTry is [ErrPINLastTry] for an SO-PIN.
	ErrSOPINLastTry = error(soPINError{ErrPINLastTry, "only one try of the SO-PIN is left for the life of the device, so none was sent: take another device"})
)

// soPINError is trouble with an SO-PIN that also counts as the same trouble with a PIN.
type soPINError struct {
	sentinel error
	message  string
}

func (e soPINError) Error() string        { return e.message }
func (e soPINError) Is(target error) bool { return target == e.sentinel }

// soPINNeededError is ErrNoSOPIN after the device has rejected the SO-PIN that was entered.
type soPINNeededError struct{ rejection string }

func (e soPINNeededError) Error() string {
	return "the device rejected the SO-PIN that was entered (" + e.rejection + "), and needs the right one"
}

func (soPINNeededError) Is(target error) bool { return target == ErrNoSOPIN }

// fetchSOPIN returns the SO-PIN that a person entered, and forgets it. If there is none, it reads
// the SO-PIN from the configured source.
func (d *Device) fetchSOPIN(ctx context.Context) (*hsm.Secret, error) {
	if entered := d.enteredSOPIN.Swap(nil); entered != nil {
		return entered, nil
	}
	if d.token.SOPIN != nil {
		return readPIN(ctx, d.token.SOPIN, "SO-PIN")
	}
	if last := d.soPINRejection.Load(); last != nil {
		return nil, soPINNeededError{last.Error()}
	}
	return nil, ErrNoSOPIN
}

// recordSOPINResult remembers whether the device has rejected the SO-PIN that fetchSOPIN returned.
func (d *Device) recordSOPINResult(err error) {
	var wrong *hsm.PINError
	if errors.As(err, &wrong) && wrong.SO {
		d.soPINRejection.Store(wrong)
	} else if err == nil {
		d.soPINRejection.Store(nil)
	}
}

// EnterSOPIN keeps an SO-PIN for the next Initialise. It refuses one that the device has rejected.
func (d *Device) EnterSOPIN(soPIN *hsm.Secret) error {
	const what = "enter SO-PIN"
	if err := hsm.CheckSOPIN(d.rawDevice, soPIN); err != nil {
		return fmt.Errorf("node: SO-PIN: %w", err)
	}
	if h := d.health.Load(); h != nil && h.Info.State != hsm.Blank {
		rejected, err := d.rejectedPINs.wasRejected(SOPINKind, h.Info.Serial, soPIN)
		if err != nil {
			return operr.Wrap(err, what)
		}
		if rejected {
			return operr.Wrap(ErrSOPINRejected, what)
		}
	}
	d.soPINRejection.Store(nil)
	d.enteredSOPIN.Swap(soPIN.Clone()).Wipe()
	return nil
}

// retainedSOPINTTL is how long RetainSOPIN keeps an SO-PIN.
const retainedSOPINTTL = 24 * time.Hour

// EnteredSOPIN returns a copy of the SO-PIN that a person has entered. It is empty if there is none.
func (d *Device) EnteredSOPIN() *hsm.Secret { return d.enteredSOPIN.Load().Clone() }

// RetainSOPIN enters an SO-PIN again for a limited time, unless it is empty or a person has entered another.
func (d *Device) RetainSOPIN(soPIN *hsm.Secret) {
	kept := soPIN.Clone()
	if kept.Len() == 0 || !d.enteredSOPIN.CompareAndSwap(nil, kept) {
		kept.Wipe()
		return
	}
	time.AfterFunc(retainedSOPINTTL, func() {
		if d.enteredSOPIN.CompareAndSwap(kept, nil) {
			kept.Wipe()
		}
	})
}

// SOPINState says whether a person must enter the SO-PIN. It sends nothing to the device.
func (d *Device) SOPINState(ctx context.Context) api.SOPINState {
	if !hsm.NeedsSOPIN(d.rawDevice) {
		return api.SOPINUnneeded
	} else if d.token.SOPIN != nil {
		soPIN, err := readPIN(ctx, d.token.SOPIN, "SO-PIN")
		if soPIN.Wipe(); err == nil {
			return api.SOPINUnneeded
		}
	}
	if d.enteredSOPIN.Load() != nil {
		return api.SOPINEntered
	}
	return api.SOPINMissing
}
