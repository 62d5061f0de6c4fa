package smartcard

import (
	"errors"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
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
	tagInteger            = 0x02
	tagBitString          = 0x03
	tagOctetString        = 0x04
	tagUTF8String         = 0x0C
	tagSequence           = 0x30
	tagTokenLabel         = 0x80
	tagSubclassAttributes = 0xA0
	tagTypeAttributes     = 0xA1
)

// The outer tag of a PKCS #15 key description identifies the key family.
const (
	descriptionRSA = 0x30
	descriptionEC  = 0xA0
	descriptionAES = 0xA8
)

// description is the PKCS #15 description of a key, which is stored in file C4xx, where xx is the key's slot.
// It contains the key's label and the host's tag (hsm.Attributes.Tag, which is unrelated to DER tags). Other software
// displays the description.
//
// The encoding has up to four groups of attributes, in this order: common (label and flags), class (identifier, usage
// and slot), subclass (the size of an AES key) and type (an empty path, and the size of a key pair).
type description struct {
	family hsm.Family
	bits   int // size of the RSA modulus, EC field or AES key; 0 if unknown
	label  string
	id     []byte
}

// newDescription returns the description of the key in slot. Its identifier, which PKCS #11 exposes as CKA_ID, is
// the key reference (the slot number) followed by the host's tag.
func newDescription(slot hsm.Slot, family hsm.Family, bits int, attributes hsm.Attributes) description {
	return description{
		family: family, bits: bits, label: attributes.Label, id: append([]byte{byte(slot)}, attributes.Tag...),
	}
}

// attributes returns the key's label and tag. A key that other software created may have no tag.
func (d description) attributes(slot hsm.Slot) hsm.Attributes {
	a := hsm.Attributes{Label: d.label}
	if len(d.id) > 1 && d.id[0] == byte(slot) && len(d.id)-1 <= hsm.MaxTag {
		a.Tag = d.id[1:]
	}
	return a
}

// isUnfinished reports whether Unwrap wrote this description before it knew the key's size. Such a description has
// no size, and an identifier in the format of [newDescription]. No other program is known to write one, so the driver
// may overwrite it.
func (d description) isUnfinished(slot hsm.Slot) bool {
	return d.bits == 0 && len(d.id) > 0 && d.id[0] == byte(slot) && len(d.id)-1 <= hsm.MaxTag
}

// encode encodes a description (PKCS#15 v1.1, section 6.3 and following) as OpenSC does. Like
// OpenSC, it adds the field size of an EC key, which is not in the standard.
func (d description) encode(slot hsm.Slot) []byte {
	var common []byte
	if d.label != "" {
		common = cvc.Append(common, tagUTF8String, []byte(d.label))
	}
	common = append(common, tagBitString, 2, 0x06, 0xC0) // flags: private, modifiable
	common = append(common, tagOctetString, 1, 0x01)     // the user PIN's identifier

	size := []byte{tagInteger, 2, byte(d.bits >> 8), byte(d.bits)}
	var outerTag uint32
	var usage, subclass, keyPairSize []byte
	switch d.family {
	case hsm.FamilyEC:
		outerTag, keyPairSize = descriptionEC, size
		usage = []byte{tagBitString, 3, 0x07, 0x30, 0x80} // sign, sign with recovery, derive
	case hsm.FamilyAES:
		outerTag = descriptionAES
		usage = []byte{tagBitString, 2, 0x06, 0xC0} // encrypt, decrypt
		subclass = cvc.Append(nil, tagSubclassAttributes, cvc.Append(nil, tagSequence, size))
	default:
		outerTag, keyPairSize = descriptionRSA, size
		usage = []byte{tagBitString, 2, 0x04, 0x70} // decrypt, sign, sign with recovery
	}

	class := cvc.Append(nil, tagOctetString, d.id)
	class = append(class, usage...)
	class = cvc.Append(class, tagInteger, encodeKeyReference(slot))
	emptyPath := cvc.Append(nil, tagSequence, []byte{tagOctetString, 0})
	typeAttributes := cvc.Append(nil, tagTypeAttributes, cvc.Append(nil, tagSequence, emptyPath, keyPairSize))
	return cvc.Append(nil, outerTag,
		cvc.Append(nil, tagSequence, common), cvc.Append(nil, tagSequence, class), subclass, typeAttributes)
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
	outer, _, err := cvc.Take(data)
	if err != nil {
		return description{}, err
	}
	families := map[uint32]hsm.Family{
		descriptionRSA: hsm.FamilyRSA, descriptionEC: hsm.FamilyEC, descriptionAES: hsm.FamilyAES,
	}
	d := description{family: families[outer.Tag]}
	parts, err := cvc.Split(outer.Value)
	wellFormed := len(parts) >= 3 && parts[0].Tag == tagSequence && parts[1].Tag == tagSequence
	if err != nil || d.family == "" || !wellFormed {
		return description{}, errFormat
	}
	common, err := cvc.Split(parts[0].Value)
	if err != nil {
		return description{}, err
	}
	class, err := cvc.Split(parts[1].Value)
	if err != nil {
		return description{}, err
	}
	label, _ := cvc.Find(common, tagUTF8String)
	id, _ := cvc.Find(class, tagOctetString)
	d.label, d.id = string(label), append([]byte(nil), id...)

	sizeTag := uint32(tagTypeAttributes)
	if d.family == hsm.FamilyAES {
		sizeTag = tagSubclassAttributes
	}
	if inner, found := cvc.Find(parts[2:], sizeTag); found {
		d.bits = parseKeySize(inner)
	}
	return d, nil
}

// parseKeySize returns the INTEGER in the SEQUENCE that inner starts with, or 0 if it is missing or invalid.
func parseKeySize(inner []byte) int {
	sequence, _, err := cvc.Take(inner)
	if err != nil || sequence.Tag != tagSequence {
		return 0
	}
	fields, err := cvc.Split(sequence.Value)
	if err != nil {
		return 0
	}
	value, _ := cvc.Find(fields, tagInteger)
	if len(value) > 3 {
		return 0
	}
	n := 0
	for _, b := range value {
		n = n<<8 | int(b)
	}
	return n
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
