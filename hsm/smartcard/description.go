package smartcard

import (
	"errors"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/hsm/internal/pkcs15"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// This file encodes and parses the PKCS #15 structures that describe a card and its keys. They are in DER, which
// consists of tag-length-value elements. cvc.Append encodes an element, cvc.Take parses the first one, and cvc.Split
// parses a series of them.
//
// Some elements are written as literal bytes: the tag, the length and the value. In a BIT STRING, the first byte of the
// value counts the unused bits at the end. For example, {tagBitString, 2, 0x06, 0xC0} has two bits, both of them set.

var errFormat = errors.New("malformed data")

// These are the DER tags in PKCS #15 structures.
const (
	tagInteger    = 0x02
	tagBitString  = 0x03
	tagUTF8String = 0x0C
	tagSequence   = 0x30
	tagTokenLabel = 0x80
)

// description is the PKCS #15 description of a key, which is stored in file C4xx, where xx is the key's slot.
// It contains the key's label and the host's tag (hsm.Attributes.Tag, which is unrelated to DER tags). Other software
// displays the description.
type description pkcs15.Description

// newDescription returns the description of the key in slot. Its identifier, which PKCS #11 exposes as CKA_ID, is
// the key reference (the slot number) followed by the host's tag.
func newDescription(slot hsm.Slot, family hsm.Family, bits int, attributes hsm.Attributes) description {
	return description{
		Family: family, Bits: bits, Label: attributes.Label, ID: append([]byte{byte(slot)}, attributes.Tag...),
	}
}

// attributes returns the key's label and tag. A key that other software created may have no tag.
func (d description) attributes(slot hsm.Slot) hsm.Attributes {
	a := hsm.Attributes{Label: d.Label}
	if len(d.ID) > 1 && d.ID[0] == byte(slot) && len(d.ID)-1 <= hsm.MaxTag {
		a.Tag = d.ID[1:]
	}
	return a
}

// isUnfinished reports whether Unwrap wrote this description before it knew the key's size. Such a description has
// no size, and an identifier in the format of [newDescription]. No other program is known to write one, so the driver
// may overwrite it.
func (d description) isUnfinished(slot hsm.Slot) bool {
	return d.Bits == 0 && len(d.ID) > 0 && d.ID[0] == byte(slot) && len(d.ID)-1 <= hsm.MaxTag
}

// encode returns the content of the description's file for the key in slot.
func (d description) encode(slot hsm.Slot) []byte {
	return pkcs15.Description(d).Encode(encodeKeyReference(slot))
}

// encodeKeyReference returns the slot number as the content of a positive INTEGER.
func encodeKeyReference(slot hsm.Slot) []byte {
	if slot > 0x7F {
		return []byte{0, byte(slot)}
	}
	return []byte{byte(slot)}
}

// parseDescription parses a key description, which other software may have written.
func parseDescription(data []byte) (description, error) {
	d, err := pkcs15.Parse(data)
	return description(d), err
}

// keyTypeBySize returns the key type with the given family and size, or "" if there is none. Several curves can
// have the same size, so the type of an EC key must be derived from its public key instead.
func keyTypeBySize(family hsm.Family, bits int) hsm.KeyType {
	return hsm.KeyType(keytype.BySize(family, bits).Name)
}

// encodeTokenInfo returns the content of file 2F03 (PKCS #15 TokenInfo) for a card with the given label.
func encodeTokenInfo(label string) []byte {
	version := []byte{tagInteger, 1, 0}
	flags := []byte{tagBitString, 2, 0x05, 0x20} // the token generates random numbers
	return cvc.Append(nil, tagSequence, version, cvc.Append(nil, tagTokenLabel, []byte(label)), flags)
}

// parseTokenLabel returns the label in the content of file 2F03, or "" if there is none.
func parseTokenLabel(data []byte) string {
	outer, _, err := cvc.Take(data)
	if err != nil || outer.Tag != tagSequence {
		return ""
	}
	fields, err := cvc.Split(outer.Value)
	if err != nil {
		return ""
	}
	label, _ := cvc.Find(fields, tagTokenLabel)
	return string(label)
}
