package hsm

import (
	"encoding/hex"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/cause"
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
	// A Source strips white space and a byte-order mark from input that resembles text. That can shorten 8 raw bytes,
	// such as seven letters and a space. Alternatives returns the other interpretations of the input, so try those too.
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
		soPIN.With(func(digits []byte) { out.With(func(raw []byte) { _, err = hex.Decode(raw, digits) }) })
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

// NeedsSOPIN reports whether Initialise requires an SO-PIN, that is, whether the device rejects an empty
// one. A PKCS #11 token that its owner has already initialised requires none, because the token retains its PIN.
func NeedsSOPIN(device Device) bool { return CheckSOPIN(device, nil) != nil }

// checkUTF8 rejects a user PIN that is not UTF-8. Its bytes probably differ from those that were typed or saved when
// the PIN was set, so sending it would consume a try.
func checkUTF8(pin *Secret) (err error) {
	if pin.Len() == 0 {
		return nil
	}
	pin.With(func(p []byte) {
		if !secret.IsUTF8(p) {
			err = cause.PINNotUTF8.New("%w: the PIN must be UTF-8", ErrBadPINFormat)
		}
	})
	return err
}

// tryNormalisedThenRaw calls send with pin, and retries once with the PIN's original bytes if the device rejects it.
//
// A [Source] strips the byte-order mark and white space from a PIN file. The first version of keycustodian
// did not, so a PIN that it set can include them. There is no retry if the Source changed nothing, or if
// the device reports so few remaining tries that another wrong PIN would leave it blocked.
func tryNormalisedThenRaw(pin *Secret, send func(*Secret) error) error {
	originalForms := secret.Alternatives(pin)
	if converted := secret.Converted(pin); converted != nil {
		pin, originalForms = converted, []*Secret{pin} // releases up to 0.8.0 set the converted PIN
	}
	err := send(pin)
	if err == nil || len(originalForms) == 0 {
		return err
	}

	var pinErr *PINError
	// A retry needs at least two tries, so that one remains if it fails. Left is the number of remaining tries, or -1
	// if the device does not report it, in which case the retry is allowed.
	canRetryWrongPIN := errors.As(err, &pinErr) && pinErr.Left != 0 && pinErr.Left != 1
	if !canRetryWrongPIN && !errors.Is(err, ErrBadPINFormat) {
		return err
	}
	retryErr := send(originalForms[0])
	if errors.Is(retryErr, ErrBadPINFormat) {
		return err // the original bytes are not a valid PIN, so the first error is the relevant one
	}
	return retryErr
}
