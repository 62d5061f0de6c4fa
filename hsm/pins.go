package hsm

import (
	"encoding/hex"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// The minimum and maximum length of a user PIN in bytes, unless the device implements [PINRules].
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

// PINRules is a [Device] that has its own rules for the format of PINs. On other devices, a user PIN
// must have [MinPIN] to [MaxPIN] bytes, and an SO-PIN must be in a form that [SOPINBytes] accepts.
type PINRules interface {
	// CheckPIN validates the format of a user PIN without sending it. For an invalid PIN, it returns
	// an error that wraps [ErrBadPINFormat] and describes what the device accepts.
	CheckPIN(pin *Secret) error
	// CheckSOPIN is like CheckPIN, but validates an SO-PIN.
	CheckSOPIN(soPIN *Secret) error
}

// CheckPIN returns an error if Initialise would reject a user PIN, as far as that is known without
// sending it. The error matches [ErrBadPINFormat] if the format is invalid (see [PINRules]). A device
// wrapped by [RefuseDefaultPINs] can also cause [ErrDefaultPIN].
func CheckPIN(device Device, pin *Secret) error {
	if rules, ok := device.(PINRules); ok {
		return rules.CheckPIN(pin)
	}
	if pin.Len() < MinPIN || pin.Len() > MaxPIN {
		return fmt.Errorf("%w: a PIN has %d to %d characters", ErrBadPINFormat, MinPIN, MaxPIN)
	}
	return nil
}

// CheckSOPIN is like [CheckPIN], but validates an SO-PIN. It does not check that soPIN is the
// device's current SO-PIN.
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

// NeedsSOPIN reports whether Initialise requires an SO-PIN. A PKCS #11 token that its owner has
// initialised requires none, because it retains its PIN.
func NeedsSOPIN(device Device) bool { return CheckSOPIN(device, nil) != nil }

// sendWithFallback calls send with pin. If the device rejects the PIN and its source has normalised it,
// sendWithFallback retries once with the original bytes: a PIN set by the first release can include the
// byte-order mark or white space of its file. It does not retry after a wrong PIN if the device reports
// fewer than two remaining tries.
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
		return err // the original bytes are not a valid PIN, so the first error is the relevant one
	}
	return retryErr
}
