package smartcard

import (
	"errors"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// This file encodes and parses the PKCS #15 structures that describe a card and its keys. They are in DER, with
// the tags 02 (INTEGER), 03 (BIT STRING), 04 (OCTET STRING), 0C (UTF8String) and 30 (SEQUENCE).
var (
	errShareCount = errors.New("the card's count of shares makes no sense")
	errFormat     = errors.New("does not read")
)

func isCause(err, cause error) bool { return errors.Is(err, cause) }

// The outer tag of a PKCS #15 key description identifies the key family.
const (
	descriptionRSA = 0x30
	descriptionEC  = 0xA0
	descriptionAES = 0xA8
)

// description is the PKCS #15 description of a key, which is stored in file C4xx, where xx is the key's slot.
// It contains the label and tag that the host assigned to the key, and other software displays it.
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

// isUnfinished reports whether Unwrap wrote this description before it knew the key's size. No other program is
// known to write such a description, so the driver may overwrite it.
func (d description) isUnfinished(slot hsm.Slot) bool {
	return d.bits == 0 && len(d.id) > 0 && d.id[0] == byte(slot) && len(d.id)-1 <= hsm.MaxTag
}

// encode encodes a description (PKCS#15 v1.1, section 6.3 and following) as OpenSC does. Like
// OpenSC, it adds the field size of an EC key, which is not in the standard.
func (d description) encode(slot hsm.Slot) []byte {
	var common []byte
	if d.label != "" {
		common = cvc.Append(common, 0x0C, []byte(d.label))
	}
	common = append(common, 0x03, 0x02, 0x06, 0xC0, // private, modifiable
		0x04, 0x01, 0x01) // the user PIN's identifier
	class := cvc.Append(nil, 0x04, d.id)
	bits := []byte{0x02, 0x02, byte(d.bits >> 8), byte(d.bits)}
	path := cvc.Append(nil, 0x30, []byte{0x04, 0x00})

	// The default is an RSA key, whose usage is decrypt, sign, and sign with recovery.
	tag, usage, subclass := uint32(descriptionRSA), []byte{0x03, 0x02, 0x04, 0x70}, []byte(nil)
	switch d.family {
	case hsm.FamilyEC:
		tag, usage = descriptionEC, []byte{0x03, 0x03, 0x07, 0x30, 0x80} // sign, sign with recovery, derive
	case hsm.FamilyAES:
		tag, usage = descriptionAES, []byte{0x03, 0x02, 0x06, 0xC0} // encrypt, decrypt
		subclass = cvc.Append(nil, 0xA0, cvc.Append(nil, 0x30, bits))
		bits = nil
	}
	class = append(class, usage...)
	class = cvc.Append(class, 0x02, encodeKeyReference(slot))
	value := cvc.Append(nil, 0xA1, cvc.Append(nil, 0x30, path, bits))
	return cvc.Append(nil, tag, cvc.Append(nil, 0x30, common), cvc.Append(nil, 0x30, class), subclass, value)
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
	if err != nil || d.family == "" || len(parts) < 3 || parts[0].Tag != 0x30 || parts[1].Tag != 0x30 {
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
	label, _ := cvc.Find(common, 0x0C)
	id, _ := cvc.Find(class, 0x04)
	d.label, d.id = string(label), append([]byte(nil), id...)

	// The size of a key pair is in the type attributes (A1), and that of an AES key in the subclass attributes (A0).
	sizeTag := uint32(0xA1)
	if d.family == hsm.FamilyAES {
		sizeTag = 0xA0
	}
	if inner, found := cvc.Find(parts[2:], sizeTag); found {
		d.bits = parseKeySize(inner)
	}
	return d, nil
}

// parseKeySize returns the INTEGER in the SEQUENCE that inner starts with, or 0 if it is missing or invalid.
func parseKeySize(inner []byte) int {
	sequence, _, err := cvc.Take(inner)
	if err != nil || sequence.Tag != 0x30 {
		return 0
	}
	fields, err := cvc.Split(sequence.Value)
	if err != nil {
		return 0
	}
	value, _ := cvc.Find(fields, 0x02)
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
	inner := append([]byte{0x02, 0x01, 0x00}, cvc.Append(nil, 0x80, []byte(label))...)
	return cvc.Append(nil, 0x30, append(inner, 0x03, 0x02, 0x05, 0x20)) // the token generates random numbers
}

// parseTokenLabel returns the label in the content of file 2F03, or "" if there is none.
func parseTokenLabel(data []byte) string {
	outer, _, err := cvc.Take(data)
	if err != nil || outer.Tag != 0x30 {
		return ""
	}
	fields, err := cvc.Split(outer.Value)
	if err != nil {
		return ""
	}
	label, _ := cvc.Find(fields, 0x80)
	return string(label)
}
