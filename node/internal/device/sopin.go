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
	// ErrSOPINLastTry is [ErrLastTry] for an SO-PIN.
	ErrSOPINLastTry = error(soPINError{ErrLastTry, "only one try of the SO-PIN is left for the life of the device, so none was sent: take another device"})
)

// soPINError is trouble with an SO-PIN that also counts as the same trouble with a PIN.
type soPINError struct {
	as   error
	text string
}

func (e soPINError) Error() string        { return e.text }
func (e soPINError) Is(target error) bool { return target == e.as }

// neededAgain is ErrNoSOPIN after the device has rejected the SO-PIN that was entered.
type neededAgain struct{ why string }

func (e neededAgain) Error() string {
	return "the device rejected the SO-PIN that was entered (" + e.why + "), and needs the right one"
}

func (neededAgain) Is(target error) bool { return target == ErrNoSOPIN }

// fetchSOPIN returns the SO-PIN that a person entered, and forgets it. If there is none, it reads
// the SO-PIN from the configured source.
func (d *Device) fetchSOPIN(ctx context.Context) (*hsm.Secret, error) {
	if entered := d.soPIN.Swap(nil); entered != nil {
		return entered, nil
	}
	if d.token.SOPIN != nil {
		return readPIN(ctx, d.token.SOPIN, "SO-PIN")
	}
	if last := d.soRejected.Load(); last != nil {
		return nil, neededAgain{last.Error()}
	}
	return nil, ErrNoSOPIN
}

// noteSOPIN remembers whether the device has rejected the SO-PIN that fetchSOPIN returned.
func (d *Device) noteSOPIN(err error) {
	var wrong *hsm.PINError
	if errors.As(err, &wrong) && wrong.SO {
		d.soRejected.Store(wrong)
	} else if err == nil {
		d.soRejected.Store(nil)
	}
}

// EnterSOPIN keeps an SO-PIN for the next Initialise. It refuses one that the device has rejected.
func (d *Device) EnterSOPIN(soPIN *hsm.Secret) error {
	const what = "enter SO-PIN"
	if err := hsm.CheckSOPIN(d.bare, soPIN); err != nil {
		return fmt.Errorf("node: SO-PIN: %w", err)
	}
	if h := d.health.Load(); h != nil && h.Info.State != hsm.Blank {
		rejected, err := d.rejected.has(SOPINKind, h.Info.Serial, soPIN)
		if err != nil {
			return operr.Wrap(err, what)
		}
		if rejected {
			return operr.Wrap(ErrSOPINRejected, what)
		}
	}
	d.soRejected.Store(nil)
	d.soPIN.Swap(soPIN.Clone()).Wipe()
	return nil
}

// soPINKept is how long KeepSOPIN keeps an SO-PIN.
const soPINKept = 24 * time.Hour

// EnteredSOPIN returns a copy of the SO-PIN that a person has entered. It is empty if there is none.
func (d *Device) EnteredSOPIN() *hsm.Secret { return d.soPIN.Load().Clone() }

// KeepSOPIN enters an SO-PIN again for a limited time, unless it is empty or a person has entered another.
func (d *Device) KeepSOPIN(soPIN *hsm.Secret) {
	kept := soPIN.Clone()
	if kept.Len() == 0 || !d.soPIN.CompareAndSwap(nil, kept) {
		kept.Wipe()
		return
	}
	time.AfterFunc(soPINKept, func() {
		if d.soPIN.CompareAndSwap(kept, nil) {
			kept.Wipe()
		}
	})
}

// SOPINState says whether a person must enter the SO-PIN. It sends nothing to the device.
func (d *Device) SOPINState(ctx context.Context) api.SOPINState {
	if !hsm.NeedsSOPIN(d.bare) {
		return api.SOPINUnneeded
	} else if d.token.SOPIN != nil {
		soPIN, err := readPIN(ctx, d.token.SOPIN, "SO-PIN")
		if soPIN.Wipe(); err == nil {
			return api.SOPINUnneeded
		}
	}
	if d.soPIN.Load() != nil {
		return api.SOPINEntered
	}
	return api.SOPINMissing
}
