package keyfile

import (
	"fmt"
	"strings"
	"unicode/utf8"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
)

// These are the DER tags that occur in a PKCS#15 key description.
const (
	tagSequence  = 0x30
	tagInteger   = 0x02
	tagBitString = 0x03
	tagOctets    = 0x04
	tagUTF8      = 0x0C
	tagSubclass  = 0xA0 // subclass attributes; only AES has them
	tagType      = 0xA1 // type attributes
)

// description is the metadata that a card stores beside a key (PKCS#15 version 1.1, section 6.3 onwards).
// Its encoding consists of common attributes (with the label), class attributes (with the ID and the key
// usage), optional subclass attributes, and type attributes.
// The outer tag identifies the key's family. Package cvc is used here only to parse and build DER elements.
type description struct {
	family hsm.Family
	bits   int // the size of the RSA modulus, EC field or AES key, or 0 if unspecified
	label  string
	id     []byte
}

// parseDescription reads a description that a device or OpenSC wrote.
func parseDescription(der []byte) (description, error) {
	errMalformed := fmt.Errorf("%w: %v", ErrMalformed, errBadDescription)
	outer, rest, err := cvc.Take(der)
	if err != nil || len(rest) > 0 {
		return description{}, errMalformed
	}
	families := map[uint32]hsm.Family{
		keyblob.DescriptionRSA: hsm.FamilyRSA, keyblob.DescriptionEC: hsm.FamilyEC,
		keyblob.DescriptionAES: hsm.FamilyAES,
	}
	d := description{family: families[outer.Tag]}
	parts, err := cvc.Split(outer.Value)
	hasRequiredParts := len(parts) >= 3 && parts[0].Tag == tagSequence && parts[1].Tag == tagSequence
	if err != nil || d.family == "" || !hasRequiredParts {
		return description{}, errMalformed
	}

	common, err := cvc.Split(parts[0].Value)
	if err != nil {
		return description{}, errMalformed
	}
	label, _ := cvc.Find(common, tagUTF8)
	d.label = cleanLabel(label)
	class, _ := cvc.Split(parts[1].Value) // the key can be imported without an ID
	d.id, _ = cvc.Find(class, tagOctets)

	sizeTag := uint32(tagType)
	if d.family == hsm.FamilyAES {
		sizeTag = tagSubclass
	}
	if inner, ok := cvc.Find(parts[2:], sizeTag); ok {
		d.bits = parseKeySize(inner)
	}
	return d, nil
}

// cleanLabel removes the C0 and C1 control characters and DEL, so that an untrusted label can be printed on
// a terminal. It returns "" if the label is longer than MaxLabel or is not valid UTF-8.
func cleanLabel(label []byte) string {
	if len(label) > MaxLabel || !utf8.Valid(label) {
		return ""
	}
	return strings.Map(func(r rune) rune {
		if r < ' ' || r == 0x7F || (r >= 0x80 && r < 0xA0) {
			return -1
		}
		return r
	}, string(label))
}

// parseKeySize returns the INTEGER in the SEQUENCE at the start of inner. It returns 0 if that INTEGER is
// missing, or too long to be a key size.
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

// encode returns the DER description that sc-hsm-tool copies into a card. It omits the key reference (the
// key's number on the card), which follows from the card file that the description is stored in.
func (d description) encode() []byte {
	var common []byte
	if d.label != "" {
		common = cvc.Append(common, tagUTF8, []byte(d.label))
	}
	// The first byte of each BIT STRING is the number of unused bits in its last byte.
	common = cvc.Append(common, tagBitString, []byte{6, 0xC0}) // private, modifiable
	common = cvc.Append(common, tagOctets, []byte{1})          // the user PIN's identifier

	keySize := cvc.Append(nil, tagInteger, []byte{byte(d.bits >> 8), byte(d.bits)})
	var outerTag uint32
	var usage, subclass []byte
	switch d.family {
	case hsm.FamilyRSA:
		outerTag = keyblob.DescriptionRSA
		usage = cvc.Append(nil, tagBitString, []byte{4, 0x70}) // decrypt, sign, sign with recovery
	case hsm.FamilyEC:
		outerTag = keyblob.DescriptionEC
		usage = cvc.Append(nil, tagBitString, []byte{7, 0x30, 0x80}) // sign, sign with recovery, derive
	case hsm.FamilyAES:
		outerTag = keyblob.DescriptionAES
		usage = cvc.Append(nil, tagBitString, []byte{6, 0xC0}) // encrypt, decrypt
		// The size of an AES key belongs in the subclass attributes instead of the type attributes.
		subclass = cvc.Append(nil, tagSubclass, cvc.Append(nil, tagSequence, keySize))
		keySize = nil
	}

	class := cvc.Append(nil, tagSequence, cvc.Append(nil, tagOctets, d.id), usage)
	emptyPath := cvc.Append(nil, tagSequence, cvc.Append(nil, tagOctets, nil))
	typeAttributes := cvc.Append(nil, tagType, cvc.Append(nil, tagSequence, emptyPath, keySize))
	return cvc.Append(nil, outerTag, cvc.Append(nil, tagSequence, common), class, subclass, typeAttributes)
}
