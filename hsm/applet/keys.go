package applet

// This file implements the commands that generate, wrap and unwrap keys. P1 and P2 are the
// parameter bytes of a command (ISO 7816-4), and the status errors become the status word of its
// response. Key number 0 is the card's own authentication key, so these commands reject it.
//
// The emulated card stores its keys in a software device, c.device, where a key's number is its slot.
// c.firmware offers further operations of that same device. Data about a key is stored in files, whose
// two-byte identifiers have the form prefix<<8 | key number. The prefix selects the kind of file.

import (
	"bytes"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// Algorithm identifiers, as they appear in commands and in a key's list of permitted algorithms.
const (
	algorithmCBCEncrypt = 0x10
	algorithmCBCDecrypt = 0x11
	algorithmCMAC       = 0x18
	algorithmRSARaw     = 0x20
	algorithmRSADecrypt = 0x21
	algorithmPKCS1      = 0x30
	algorithmPSS        = 0x40
	algorithmECDSA      = 0x70
	algorithmECDH       = 0x80
	algorithmWrap       = 0x92
	algorithmUnwrap     = 0x93
)

// authoriseKey returns the key with the given number if the user is logged in and the key permits
// the algorithm. A key without an algorithm list permits every algorithm. The list is stored in
// the object's Tag, which the software device does not interpret.
func (c *Card) authoriseKey(id, algorithm byte) (hsm.Object, error) {
	if err := c.requireLogin(); err != nil {
		return hsm.Object{}, err
	}
	object, found := c.firmware.Object(hsm.Slot(id))
	if !found {
		return hsm.Object{}, statusNotFound
	}
	if len(object.Tag) > 0 && !bytes.Contains(object.Tag, []byte{algorithm}) {
		return hsm.Object{}, statusNotAllowed
	}
	return object, nil
}

// countOperation counts a key operation, or returns statusInvalid if the key has reached Quirks.Uses,
// the optional limit on the number of operations per key.
func (c *Card) countOperation(slot hsm.Slot) error {
	if c.quirks.Uses == 0 {
		return nil
	}
	if c.operationCounts[slot] >= c.quirks.Uses {
		return statusInvalid
	}
	c.operationCounts[slot]++
	return nil
}

// generateKey generates and persists a key, with the algorithm list (tag 91) from fields.
func (c *Card) generateKey(id byte, keyType hsm.KeyType, fields []cvc.Element) (hsm.Object, error) {
	list, _ := cvc.Find(fields, 0x91)
	if len(list) > maxAlgorithms {
		return hsm.Object{}, statusWrongData
	}
	object, err := c.device.Generate(background, hsm.Slot(id), keyType, hsm.Attributes{Tag: list})
	if err != nil {
		return hsm.Object{}, err
	}
	return object, c.commitKey(object)
}

// commitKey persists a newly generated or unwrapped key and resets its operation count. If the keys
// and files together exceed the card's memory, it deletes the key and returns statusFull.
func (c *Card) commitKey(object hsm.Object) error {
	free, err := c.freeBytes()
	if err != nil {
		return err
	}
	if free < 0 {
		return c.rollBackKey(object.Slot, statusFull)
	}
	if err := c.device.Sync(background); err != nil {
		return err
	}
	delete(c.operationCounts, object.Slot)
	if c.quirks.Describes { // some cards write their own PKCS#15 description of each new key
		if err := c.storeFile(prefixDescription<<8|uint16(object.Slot), keyDescription(object)); err != nil {
			return c.rollBackKey(object.Slot, err)
		}
	}
	return nil
}

// rollBackKey durably deletes a new key. It returns cause, unless the deletion itself fails.
func (c *Card) rollBackKey(slot hsm.Slot, cause error) error {
	if err := c.device.Delete(background, slot); err != nil {
		return err
	}
	if err := c.device.Sync(background); err != nil {
		return err
	}
	return cause
}

// generatePair implements GENERATE ASYMMETRIC KEY PAIR, where P1 is the key number. It returns a
// certificate request, which it also stores as the key's public key file.
func (c *Card) generatePair(cmd command) ([]byte, error) {
	if cmd.p1 == 0 || cmd.p2 != 0 {
		return nil, statusWrongParameters
	}
	if err := c.requireLogin(); err != nil {
		return nil, err
	}

	fields, err := cvc.Split(cmd.data)
	if err != nil {
		return nil, statusWrongData
	}
	// The fields are those of a card-verifiable certificate (CVC): a template of the public key
	// (tag 7F49), and the names of the issuer (42) and the subject (5F20).
	public, _ := cvc.Find(fields, 0x7F49)
	authority, _ := cvc.Find(fields, 0x42)
	holder, hasHolder := cvc.Find(fields, 0x5F20)
	if !hasHolder || len(holder) > cvc.MaxReference || len(authority) > cvc.MaxReference {
		return nil, statusWrongData
	}
	keyType, err := parseRequestedKeyType(public)
	if err != nil {
		return nil, err
	}

	object, err := c.generateKey(cmd.p1, keyType, fields)
	if err != nil {
		return nil, err
	}
	request, err := c.certificateRequest(object, string(authority), string(holder))
	if err != nil {
		return nil, c.rollBackKey(object.Slot, statusWrongData)
	}
	if err := c.storeFile(prefixPublic<<8|uint16(cmd.p1), request); err != nil {
		return nil, c.rollBackKey(object.Slot, err)
	}
	return request, nil
}

// parseRequestedKeyType returns the key type that a command's public key template specifies.
func parseRequestedKeyType(public []byte) (hsm.KeyType, error) {
	if bits, err := cvc.ParseRequestedRSA(public); err == nil {
		t, err := hsm.ParseKeyType(fmt.Sprintf("rsa-%d", bits))
		if err != nil {
			return "", statusUnsupported
		}
		return t, nil
	}
	curve, err := cvc.ParseRequestedCurve(public)
	if err != nil {
		return "", statusWrongData
	}
	if t := keytype.ByCurve(curve); t.Curve != nil {
		return hsm.KeyType(t.Name), nil
	}
	return "", statusUnsupported
}

// generateSecret implements GENERATE SYMMETRIC KEY. P1 is the key number, and P2 selects the key size.
func (c *Card) generateSecret(cmd command) ([]byte, error) {
	types := map[byte]hsm.KeyType{0xB0: hsm.AES128, 0xB1: hsm.AES192, 0xB2: hsm.AES256}
	keyType, found := types[cmd.p2]
	if cmd.p1 == 0 || !found {
		return nil, statusWrongParameters
	}
	fields, err := cvc.Split(cmd.data)
	if err != nil {
		return nil, statusWrongData
	}
	_, err = c.generateKey(cmd.p1, keyType, fields)
	return nil, err
}

// wrap implements WRAP KEY, which exports key number P1 encrypted under the DKEK.
func (c *Card) wrap(cmd command) ([]byte, error) {
	if cmd.p1 == 0 || cmd.p2 != algorithmWrap {
		return nil, statusWrongParameters
	}
	object, err := c.authoriseKey(cmd.p1, algorithmWrap)
	if err != nil {
		return nil, err
	}
	if err := c.requireBackupEnabled(); err != nil {
		return nil, err
	}

	algorithms := object.Tag
	if algorithms == nil {
		algorithms = []byte{} // nil would select the default algorithm list
	}
	return c.firmware.Wrap(background, object.Slot, algorithms)
}

// requireBackupEnabled returns an error if the card was initialised without a DKEK share count,
// which disables wrapping and unwrapping.
func (c *Card) requireBackupEnabled() error {
	gen, _, err := c.currentGeneration() // the settings of the card's last initialisation
	if err == nil && gen.backup == backupNone {
		return statusNotAllowed
	}
	return err
}

// unwrap implements UNWRAP KEY, which imports a wrapped key as key number P1. It stores no public
// key file, because the host is expected to write the key's certificate afterwards.
func (c *Card) unwrap(cmd command) ([]byte, error) {
	if cmd.p1 == 0 || cmd.p2 != algorithmUnwrap {
		return nil, statusWrongParameters
	}
	if err := c.requireLogin(); err != nil {
		return nil, err
	}

	if len(cmd.data) == 0 { // the host uploaded the wrapped key to a file, as it is too long for a command
		cmd.data = c.files.contents[fileWrappedKey]
	}
	header, err := keyblob.ParseHeader(cmd.data)
	// OfVendor excludes the key types that a real SmartCard-HSM does not support.
	if err != nil || !header.Type.OfVendor() || len(header.Algorithms) > maxAlgorithms {
		return nil, statusWrongData
	}
	if err := c.requireBackupEnabled(); err != nil {
		return nil, err
	}
	// Firmware 3.1 cannot unwrap an RSA or EC key that has an algorithm list.
	isFirmware31 := c.firmwareMajor == 3 && c.firmwareMinor == 1
	if isFirmware31 && header.Type != keyblob.TypeAES && len(header.Algorithms) > 0 {
		return nil, statusUnknown
	}

	object, err := c.device.Unwrap(background, hsm.Slot(cmd.p1), cmd.data, hsm.Attributes{Tag: header.Algorithms})
	if err != nil {
		return nil, err
	}
	return nil, c.commitKey(object)
}
