//go:build pkcs11

package pkcs11

import (
	"fmt"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// pinLimits is the length of a token's PINs, in bytes.
type pinLimits struct{ Least, Most uint }

// pinLimitsOf reads the form from what a token says about itself. Some tokens do not say it.
func pinLimitsOf(info pkcs11.TokenInfo) pinLimits {
	limits := pinLimits{max(info.MinPinLen, 1), info.MaxPinLen}
	if limits.Most > maxPIN || limits.Most < limits.Least { // also if it is unknown
		limits.Most = maxPIN
	}
	if limits.Least > limits.Most {
		limits.Least = 1
	}
	return limits
}

// check returns an error for a PIN that the token cannot have.
func (l pinLimits) check(pins ...*secret.Bytes) error {
	for _, pin := range pins {
		if size := uint(pin.Len()); size < l.Least || size > l.Most {
			return fmt.Errorf("%w: a PIN of this token has %d to %d characters", hsm.ErrBadPINFormat, l.Least, l.Most)
		}
	}
	return nil
}

// CheckPIN implements hsm.PINRules: the token says how long its PINs are.
func (d *Device) CheckPIN(pin *hsm.Secret) error { return d.about.PINs.check(pin) }

// CheckSOPIN is CheckPIN for an SO-PIN, which is sent to the token as it is given. A token that
// its owner keeps is initialised without one.
func (d *Device) CheckSOPIN(soPIN *hsm.Secret) error {
	if d.options.Initialised {
		return nil
	}
	return d.about.PINs.check(soPIN)
}
