package soft

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// Resealing holds the parameters of [Device.Reseal].
type Resealing struct {
	// Seal is the new seal secret: the 32 bytes under which the device's file is encrypted. The caller
	// remains responsible for wiping it.
	Seal *hsm.Secret
	// PIN and SOPIN update the user PIN and the SO-PIN, for callers that derive them from the seal secret.
	PIN, SOPIN PINChange
}

// PINChange replaces the PIN Old with New. If the device's PIN is not Old, it is assumed to have been set
// by a person and is left unchanged. The zero value changes nothing.
type PINChange struct{ Old, New *hsm.Secret }

// Reseal atomically re-encrypts the file under a new seal secret and replaces the PINs that were derived
// from the old one. After a crash, the file has either the old secret and the old PINs, or the new secret
// and the new PINs. The DKEK, the keys, the try counters and the login are unaffected. Comparing the old
// PINs consumes no tries, because anyone with the seal secret can already read the whole device.
//
// After an error that is not an [*hsm.Error], call [Device.SealedUnder] to find out which secret applies.
func (d *Device) Reseal(ctx context.Context, r Resealing) error {
	const op = "reseal"
	if err := ctx.Err(); err != nil {
		return err
	}
	box, err := secret.NewBox(r.Seal, sealPurpose)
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

// resealWithBox applies the PIN changes in r and rewrites the file with box. The caller must hold
// d.stateChangeMu, and sync afterwards.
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

// changePINs applies each change to s if its Old matches the current PIN.
func (d *Device) changePINs(op string, s *state, pin, soPIN PINChange) error {
	if !s.initialised {
		return nil
	}
	if pin.New != nil && s.isPIN(pin.Old) {
		if !d.isValidPINLength(pin.New) {
			return d.pinFormatError(op)
		}
		s.pinHash = s.hashPIN(userPINDomain, pin.New)
	}

	if soPIN.New == nil {
		return nil
	}
	old, next := hsm.SOPINBytes(soPIN.Old), hsm.SOPINBytes(soPIN.New) // each is nil if malformed
	defer old.Wipe()
	defer next.Wipe()
	if old != nil && s.isSOPIN(old) {
		if next == nil {
			return d.soPINFormatError(op)
		}
		s.soPINHash = s.hashPIN(soPINDomain, next)
	}
	return nil
}

// SealedUnder reports whether the file is encrypted under the given seal secret.
func (d *Device) SealedUnder(seal *hsm.Secret) (bool, error) {
	const op = "seal"
	box, err := secret.NewBox(seal, sealPurpose)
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
