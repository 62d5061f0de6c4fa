package smartcard

import (
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// The vendor's Key Manager warns of these two versions. Both make AES keys with little or no
// entropy, which was corrected in 3.3. Version 3.1 also unwraps no RSA or EC key that has an
// algorithm list, which was corrected in 3.2.
const (
	firmware31 = "3.1"
	firmware32 = "3.2"
)

// firmwareUpdateHint says what to do about both. The vendor's portal updates a card only if it has no
// keys, and leaves it blank.
const firmwareUpdateHint = "have the vendor's portal update the firmware, which leaves the card blank"

func generatesWeakAES(firmware string) bool { return firmware == firmware31 || firmware == firmware32 }

// Weakness returns what is wrong with the keys of cards with this firmware, or "".
func Weakness(firmware string) string {
	if !generatesWeakAES(firmware) {
		return ""
	}
	return fmt.Sprintf("AES keys that were made in its firmware %s can be guessed: replace them, and %s", firmware, firmwareUpdateHint)
}

// OnlyHolds reports whether a card with this firmware can use keys of a type but must not make them.
func OnlyHolds(firmware string, t hsm.KeyType) bool {
	return generatesWeakAES(firmware) && t.Symmetric()
}

// CapabilitiesOf returns the capabilities of a card with this firmware that is opened for these key
// types. An unknown firmware is treated as the newest.
func CapabilitiesOf(firmware string, types []hsm.KeyType) hsm.Capabilities {
	types = slices.DeleteFunc(slices.Clone(types), func(t hsm.KeyType) bool { return keytype.ByName(t).Disabled() })
	if firmware == firmware31 { // no other key comes back
		types = slices.DeleteFunc(types, func(t hsm.KeyType) bool { return !t.Symmetric() })
	}
	c := hsm.Capabilities{
		Types: types, BlobKinds: []string{hsm.BlobSmartCardHSM}, Combines: true,
		MaxSeal: maxSeal, MaxCMAC: maxCMAC,
	}
	for _, t := range types {
		if OnlyHolds(firmware, t) {
			c.HeldOnly = append(c.HeldOnly, t)
		}
	}
	return c
}

// Firmware returns the version of the card's firmware when the card was opened.
func (d *Device) Firmware() string { return d.firmware }

// checkCanGenerate returns the error for a type of key that the card must not make.
func (d *Device) checkCanGenerate(op string, t hsm.KeyType) error {
	c := CapabilitiesOf(d.version, d.options.Types)
	switch {
	case c.Makes(t):
		return nil
	case c.Supports(t):
		return d.fail(op, hsm.ErrUnsupported,
			fmt.Sprintf("AES keys that are made in firmware %s can be guessed: make the key in another device, and %s", d.version, firmwareUpdateHint))
	case d.version == firmware31 && slices.Contains(d.options.Types, t):
		return d.fail(op, hsm.ErrUnsupported, fmt.Sprintf("firmware %s takes back no %s key: %s", d.version, t, firmwareUpdateHint))
	}
	return d.fail(op, hsm.ErrUnsupported, fmt.Sprintf("this card makes no %s keys that can come back, only %v", t, c.Types))
}
