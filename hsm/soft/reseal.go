package soft

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// Resealing is what Reseal changes.
type Resealing struct {
	// Seal is the new seal secret, 32 bytes. The caller keeps and wipes it.
	Seal *hsm.Secret
	// PIN and SOPIN are for a host that derives its PINs from its seal secret.
	PIN, SOPIN PINChange
}

// PINChange replaces the PIN Old by New. If the device has another PIN than Old, a person
// set it, and it stays. The zero value changes nothing.
type PINChange struct{ Old, New *hsm.Secret }

// Reseal rewrites the file under another seal secret and changes the PINs that were
// derived from the old one, in one step. After a crash the file is complete: either under
// the old secret with the old PINs, or under the new secret with the new ones. DKEK,
// keys, tries and login stay. It costs no try, because the holder of the seal secret can
// read the whole device.
//
// After an error that is not an *hsm.Error, ask [Device.SealedUnder] which secret applies.
func (d *Device) Reseal(ctx context.Context, r Resealing) error {
	const op = "reseal"
	if err := ctx.Err(); err != nil {
		return err
	}
	box, err := secret.NewBox(r.Seal, purpose)
	if err != nil {
		return d.opError(op, hsm.ErrBadInput, err.Error())
	}
	d.stateChangeMu.Lock()
	defer d.stateChangeMu.Unlock()
	if err := d.resealWithBox(op, box, r); err != nil {
		return err
	}
	return d.sync(context.Background(), op)
}

func (d *Device) resealWithBox(op string, box *secret.Box, r Resealing) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.closed {
		return d.opError(op, hsm.ErrGone, "")
	}
	s := d.state
	if err := d.changePINs(op, &s, r.PIN, r.SOPIN); err != nil {
		return err
	}
	if err := d.rewriteWithBoxLocked(box, s, d.entries); err != nil {
		return d.opError(op, hsm.ErrStorage, err.Error())
	}
	d.state = s
	return nil
}

// changePINs replaces each PIN in s that equals its Old.
func (d *Device) changePINs(op string, s *state, pin, soPIN PINChange) error {
	if !s.initialised {
		return nil
	}
	if pin.New != nil && s.isPIN(pin.Old) {
		if !d.isValidPINLength(pin.New) {
			return d.pinFormatError(op)
		}
		s.pinHash = s.hashPIN('U', pin.New)
	}
	if soPIN.New == nil {
		return nil
	}
	old, next := hsm.SOPINBytes(soPIN.Old), hsm.SOPINBytes(soPIN.New)
	defer old.Wipe()
	defer next.Wipe()
	if old != nil && s.isSOPIN(old) {
		if next == nil {
			return d.soPINFormatError(op)
		}
		s.soPINHash = s.hashPIN('S', next)
	}
	return nil
}

// SealedUnder reports whether the file opens under this seal secret.
func (d *Device) SealedUnder(seal *hsm.Secret) (bool, error) {
	const op = "seal"
	box, err := secret.NewBox(seal, purpose)
	if err != nil {
		return false, d.opError(op, hsm.ErrBadInput, err.Error())
	}
	d.mu.RLock()
	defer d.mu.RUnlock()
	if d.closed {
		return false, d.opError(op, hsm.ErrGone, "")
	}
	sealed, err := d.log.isSealedWith(box)
	if err != nil {
		return false, fmt.Errorf("soft: %s: %w", op, err)
	}
	return sealed, nil
}
