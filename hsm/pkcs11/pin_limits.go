//go:build pkcs11

package pkcs11

import (
	"fmt"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// pinLimits holds the minimum and maximum length of a token's PINs, in bytes.
type pinLimits struct{ Least, Most uint }

// pinLimitsOf returns the limits that a token reports, with defaults for missing or implausible values.
func pinLimitsOf(info pkcs11.TokenInfo) pinLimits {
	limits := pinLimits{max(info.MinPinLen, 1), info.MaxPinLen}
	if limits.Most > maxPIN || limits.Most < limits.Least { // this includes an unreported maximum
		limits.Most = maxPIN
	}
	if limits.Least > limits.Most {
		limits.Least = 1
	}
	return limits
}

// check returns hsm.ErrBadPINFormat if one of the PINs is too short or too long.
func (l pinLimits) check(pins ...*secret.Bytes) error {
	for _, pin := range pins {
		if size := uint(pin.Len()); size < l.Least || size > l.Most {
			return fmt.Errorf("%w: a PIN of this token has %d to %d characters", hsm.ErrBadPINFormat, l.Least, l.Most)
		}
	}
	return nil
}

// CheckPIN returns [hsm.ErrBadPINFormat] if the length of pin is outside the range that the token reports.
// It implements [hsm.PINRules].
func (d *Device) CheckPIN(pin *hsm.Secret) error { return d.summary.PINs.check(pin) }

// CheckSOPIN is like CheckPIN for the security officer's PIN, which is sent to the token verbatim. With
// [Options.Initialised] it accepts any value, because Initialise then needs no SO-PIN.
func (d *Device) CheckSOPIN(soPIN *hsm.Secret) error {
	if d.options.Initialised {
		return nil
	}
	return d.summary.PINs.check(soPIN)
}
