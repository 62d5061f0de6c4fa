package hsm

import (
	"encoding/hex"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// Lengths of a user PIN, in bytes, unless the device has [PINRules].
const (
	MinPIN = 6
	MaxPIN = 15
)

const soPINSize = 8

// SOPINBytes returns the 8 bytes of an SO-PIN that is given as 8 bytes or as 16 hexadecimal
// digits, or nil for anything else. The caller wipes the result.
func SOPINBytes(soPIN *Secret) *Secret {
	for _, form := range append([]*Secret{soPIN}, secret.Alternatives(soPIN)...) {
		if raw := decodeSOPIN(form); raw != nil {
			return raw
		}
	}
	return nil
}

func decodeSOPIN(soPIN *Secret) *Secret {
	switch soPIN.Len() {
	case soPINSize:
		return soPIN.Clone()
	case 2 * soPINSize:
		out := secret.New(soPINSize)
		var err error
		soPIN.With(func(p []byte) { out.With(func(q []byte) { _, err = hex.Decode(q, p) }) })
		if err == nil {
			return out
		}
		out.Wipe()
	}
	return nil
}

// PINRules is a Device with rules of its own for the form of PINs. The rules of all other
// devices are [MinPIN] and [MaxPIN] for a user PIN, and [SOPINBytes] for an SO-PIN.
type PINRules interface {
	// CheckPIN returns nil for a user PIN that the device can have, or else an error that wraps
	// [ErrBadPINFormat] and says what the device accepts. It sends nothing.
	CheckPIN(pin *Secret) error
	// CheckSOPIN is CheckPIN for an SO-PIN.
	CheckSOPIN(soPIN *Secret) error
}

// CheckPIN returns the reason why Initialise would refuse a user PIN, as far as it is known
// without sending the PIN: [ErrBadPINFormat], by the device's [PINRules], or [ErrDefaultPIN] for
// a device of [RefuseDefaultPINs].
func CheckPIN(device Device, pin *Secret) error {
	if rules, ok := device.(PINRules); ok {
		return rules.CheckPIN(pin)
	}
	if pin.Len() < MinPIN || pin.Len() > MaxPIN {
		return fmt.Errorf("%w: a PIN has %d to %d characters", ErrBadPINFormat, MinPIN, MaxPIN)
	}
	return nil
}

// CheckSOPIN is CheckPIN for an SO-PIN. It does not check whether the SO-PIN is the device's
// own.
func CheckSOPIN(device Device, soPIN *Secret) error {
	if rules, ok := device.(PINRules); ok {
		return rules.CheckSOPIN(soPIN)
	}
	raw := SOPINBytes(soPIN)
	if raw == nil {
		return fmt.Errorf("%w: an SO-PIN has 16 hexadecimal digits", ErrBadPINFormat)
	}
	raw.Wipe()
	return nil
}

// NeedsSOPIN reports whether Initialise needs an SO-PIN. A token that its owner has initialised
// needs none: it keeps its PIN.
func NeedsSOPIN(device Device) bool { return CheckSOPIN(device, nil) != nil }

// sendWithFallback sends a PIN. If the device rejects it, and the PIN's file had a byte-order mark or
// blanks, it sends the PIN with them, as they are part of PINs that the first release has set. It
// leaves one try.
func sendWithFallback(pin *Secret, send func(*Secret) error) error {
	err := send(pin)
	untrimmed := secret.Alternatives(pin)
	if err == nil || len(untrimmed) == 0 {
		return err
	}
	var pinErr *PINError
	badFormat := errors.Is(err, ErrBadPINFormat)
	if !badFormat && (!errors.As(err, &pinErr) || pinErr.Left == 0 || pinErr.Left == 1) {
		return err
	}
	retryErr := send(untrimmed[0])
	if errors.Is(retryErr, ErrBadPINFormat) {
		return err
	}
	return retryErr
}
