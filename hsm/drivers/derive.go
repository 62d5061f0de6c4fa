package drivers

import (
	"context"
	"crypto/hkdf"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"sync"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// derivedPINs holds the PINs of a software device for which the URI specifies no source. Such a
// device requires PINs as a card does, so they are derived from its seal secret, the key that
// encrypts the device on disk, and change with that secret. A field is nil if that PIN has its own source.
type derivedPINs struct {
	mu         sync.Mutex
	pin, soPIN *secret.Bytes
}

// installDerivedPINs sets each nil PIN source of token to one that returns a PIN derived from seal.
func installDerivedPINs(token *hsm.Token, seal *secret.Bytes) (*derivedPINs, error) {
	pins := &derivedPINs{}
	if token.PIN == nil {
		pins.pin = secret.New(0) // a non-nil placeholder, which update replaces
		token.PIN = func(context.Context) (*secret.Bytes, error) { return pins.clone(&pins.pin), nil }
	}
	if token.SOPIN == nil {
		pins.soPIN = secret.New(0)
		token.SOPIN = func(context.Context) (*secret.Bytes, error) { return pins.clone(&pins.soPIN), nil }
	}
	return pins, pins.update(seal)
}

// clone returns a copy of d.pin or d.soPIN. It takes the field's address in order to read it under d.mu.
func (d *derivedPINs) clone(pin **secret.Bytes) *secret.Bytes {
	d.mu.Lock()
	defer d.mu.Unlock()
	return (*pin).Clone()
}

// update replaces the non-nil PINs with those derived from seal, and wipes the old and unused values.
func (d *derivedPINs) update(seal *secret.Bytes) error {
	pin, soPIN, err := derivePINPair(seal)
	if err != nil {
		return err
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	d.pin = replaceIfDerived(d.pin, pin)
	d.soPIN = replaceIfDerived(d.soPIN, soPIN)
	return nil
}

// replaceIfDerived wipes old and returns next. If old is nil, the PIN has its own source, so it
// wipes next instead and returns nil.
func replaceIfDerived(old, next *secret.Bytes) *secret.Bytes {
	if old == nil {
		next.Wipe()
		return nil
	}
	old.Wipe()
	return next
}

// reseal atomically re-encrypts the device under the host's next seal secret and changes its derived
// PINs to match. It is idempotent.
func (d *derivedPINs) reseal(ctx context.Context, device *soft.Device, current, next *secret.Bytes) error {
	alreadyResealed, err := device.SealedUnder(next)
	if err != nil {
		return err
	}
	if alreadyResealed {
		return d.update(next)
	}

	oldPIN, oldSO, err := derivePINPair(current)
	if err != nil {
		return err
	}
	defer oldPIN.Wipe()
	defer oldSO.Wipe()
	newPIN, newSO, err := derivePINPair(next)
	if err != nil {
		return err
	}
	defer newPIN.Wipe()
	defer newSO.Wipe()

	change := soft.Resealing{Seal: next}
	d.mu.Lock()
	if d.pin != nil {
		change.PIN = soft.PINChange{Old: oldPIN, New: newPIN}
	}
	if d.soPIN != nil {
		change.SOPIN = soft.PINChange{Old: oldSO, New: newSO}
	}
	d.mu.Unlock()

	err = device.Reseal(ctx, change)
	// Reseal can fail after the change took effect but before it is durable. The device then has the new PINs.
	if resealed, _ := device.SealedUnder(next); resealed {
		updateErr := d.update(next)
		return errors.Join(err, updateErr)
	}
	return err
}

// checkSealDiffers returns hsm.ErrOwnSeal if a device with its own seal-source is sealed under the
// host's current secret. The two may share a source, in which case replacing the host's secret
// would make the device impossible to open.
func checkSealDiffers(device *soft.Device, current *secret.Bytes) error {
	same, err := device.SealedUnder(current)
	if err == nil && same {
		return fmt.Errorf("drivers: %w, which provides the same secret as the node's: "+
			"remove seal-source from the device URI and restart, so that both secrets change together",
			hsm.ErrOwnSeal)
	}
	return err
}

// derivePINPair derives the user PIN and the SO-PIN from a seal secret.
func derivePINPair(seal *secret.Bytes) (pin, soPIN *secret.Bytes, err error) {
	if pin, err = derivePIN(seal, "PIN", formatUserPIN); err == nil {
		soPIN, err = derivePIN(seal, "SO-PIN", formatSOPIN)
	}
	return pin, soPIN, err
}

func derivePIN(seal *secret.Bytes, label string, format func(key []byte) []byte) (pin *secret.Bytes, err error) {
	seal.With(func(p []byte) {
		var key []byte
		if key, err = hkdf.Key(sha256.New, p, nil, "keycustodian v1 soft device "+label, 32); err == nil {
			pin = secret.Take(format(key))
			secret.Wipe(key)
		}
	})
	if err != nil {
		return nil, fmt.Errorf("drivers: derive %s: %w", label, err)
	}
	return pin, nil
}

// formatUserPIN converts key to 15 decimal digits, the longest possible PIN. The modulo bias costs
// less than one bit of entropy.
func formatUserPIN(key []byte) []byte {
	pin := make([]byte, 15)
	for i := range pin {
		pin[i] = '0' + key[i]%10
	}
	return pin
}

// formatSOPIN converts key to 16 hexadecimal digits.
func formatSOPIN(key []byte) []byte { return hex.AppendEncode(nil, key[:8]) }
