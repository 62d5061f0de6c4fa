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

// derivedPINs are the PINs of a software device that have no source. They are derived from its
// seal secret, and change with it. A PIN that has a source is nil here.
type derivedPINs struct {
	mu         sync.Mutex
	pin, soPIN *secret.Bytes
}

// installDerivedPINs gives the token those PINs that have no source.
func installDerivedPINs(token *hsm.Token, seal *secret.Bytes) (*derivedPINs, error) {
	pins := &derivedPINs{}
	if token.PIN == nil {
		pins.pin = secret.New(0)
		token.PIN = func(context.Context) (*secret.Bytes, error) { return pins.clone(&pins.pin), nil }
	}
	if token.SOPIN == nil {
		pins.soPIN = secret.New(0)
		token.SOPIN = func(context.Context) (*secret.Bytes, error) { return pins.clone(&pins.soPIN), nil }
	}
	return pins, pins.update(seal)
}

func (d *derivedPINs) clone(pin **secret.Bytes) *secret.Bytes {
	d.mu.Lock()
	defer d.mu.Unlock()
	return (*pin).Clone()
}

// update derives the PINs from a new seal secret.
func (d *derivedPINs) update(seal *secret.Bytes) error {
	pin, soPIN, err := derivePINPair(seal)
	if err != nil {
		return err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, change := range []struct{ to, from **secret.Bytes }{{&d.pin, &pin}, {&d.soPIN, &soPIN}} {
		if *change.to != nil {
			*change.to, *change.from = *change.from, *change.to
		}
		(*change.from).Wipe()
	}
	return nil
}

// reseal seals a device under its host's next secret and sets the PINs derived from that
// secret, in one step of the device.
func (d *derivedPINs) reseal(ctx context.Context, device *soft.Device, current, next *secret.Bytes) error {
	if resealed, err := device.SealedUnder(next); resealed || err != nil {
		return errors.Join(err, d.update(next))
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
	// Even if the change may not be durable yet, the device has the new PINs.
	if resealed, _ := device.SealedUnder(next); resealed {
		err = errors.Join(err, d.update(next))
	}
	return err
}

// checkSealDiffers refuses to change a host's seal secret if the device's own source gives the same
// secret. If that source changed too, the device could not be opened any more.
func checkSealDiffers(device *soft.Device, current *secret.Bytes) error {
	same, err := device.SealedUnder(current)
	if err == nil && same {
		return fmt.Errorf("drivers: %w that gives the same secret: take seal-source out of the device's URI and start again, then both change together",
			hsm.ErrOwnSeal)
	}
	return err
}

// derivePINPair returns the PIN and the SO-PIN that belong to a seal secret.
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

// formatUserPIN makes 15 digits, the longest possible PIN. Since 256 is not a multiple of ten, the
// digits are slightly uneven; that costs less than a bit.
func formatUserPIN(key []byte) []byte {
	pin := make([]byte, 15)
	for i := range pin {
		pin[i] = '0' + key[i]%10
	}
	return pin
}

// formatSOPIN makes 16 hexadecimal digits.
func formatSOPIN(key []byte) []byte { return hex.AppendEncode(nil, key[:8]) }
