package smartcard

import (
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
)

// Lengths of a user PIN, in bytes.
const (
	minPIN = 6
	maxPIN = 16
)

// PINRules validates the format of PINs without a card. A user PIN has 6 to 16 bytes, and an SO-PIN has 16
// hexadecimal digits.
var PINRules hsm.PINRules = pinRules{}

type pinRules struct{}

func (pinRules) CheckPIN(pin *hsm.Secret) error {
	if !validPINLength(pin) {
		return fmt.Errorf("%w: %s", hsm.ErrBadPINFormat, pinFormat)
	}
	return nil
}

func (pinRules) CheckSOPIN(soPIN *hsm.Secret) error {
	raw := hsm.SOPINBytes(soPIN)
	if raw == nil {
		return fmt.Errorf("%w: %s", hsm.ErrBadPINFormat, soPINFormat)
	}
	raw.Wipe()
	return nil
}

// CheckPIN validates the format of a user PIN against [PINRules]. It sends nothing to the card.
func (d *Device) CheckPIN(pin *hsm.Secret) error { return PINRules.CheckPIN(pin) }

// CheckSOPIN validates the format of an SO-PIN against [PINRules]. It sends nothing to the card.
func (d *Device) CheckSOPIN(soPIN *hsm.Secret) error { return PINRules.CheckSOPIN(soPIN) }

const soPINFormat = "an SO-PIN has 16 hexadecimal digits"

var pinFormat = fmt.Sprintf("a PIN has %d to %d characters", minPIN, maxPIN)

func validPINLength(pin *hsm.Secret) bool { return pin.Len() >= minPIN && pin.Len() <= maxPIN }

func (d *Device) pinFormatError(op string) error { return d.fail(op, hsm.ErrBadPINFormat, pinFormat) }

// soPINFormatError returns the error for a malformed SO-PIN.
func (d *Device) soPINFormatError(op string) error {
	return d.fail(op, hsm.ErrBadPINFormat, soPINFormat)
}

// maxTriesForLength returns how many tries a card allows for a PIN of this length.
func maxTriesForLength(length int) int {
	switch length {
	case 6:
		return 3
	case 7:
		return 5
	}
	return maxTries
}
