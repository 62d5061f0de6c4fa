// Package pkcs15 encodes and parses the PKCS #15 description of a key, which a card stores beside the key and
// sc-hsm-tool copies into a wrapped-key file. Start with [Description]. Programs outside this module cannot import it.
package pkcs15

import (
	"errors"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
)

// Some elements are written as literal bytes: the tag, the length and the value. In a BIT STRING, the first byte of the
// value counts the unused bits at the end. For example, {tagBitString, 2, 0x06, 0xC0} has two bits, both of them set.

var errFormat = errors.New("malformed key description")

// These are the DER tags in PKCS #15 structures.
const (
	tagInteger            = 0x02
	tagBitString          = 0x03
	tagOctetString        = 0x04
	tagUTF8String         = 0x0C
	tagSequence           = 0x30
	tagSubclassAttributes = 0xA0
	tagTypeAttributes     = 0xA1
)

// A Description is the metadata of a key (PKCS #15 version 1.1, section 6.3 onwards).
//
// The outer tag of its DER encoding identifies the key's family. Up to four groups of attributes follow, in this order:
// common (label and flags), class (identifier, usage and key reference), subclass (the size of an AES key) and type (an
// empty path, and the size of a key pair).
type Description struct {
	Family hsm.Family
	Bits   int    // size of the RSA modulus, EC field or AES key; 0 if unknown
	Label  string // may contain any bytes
	ID     []byte
}

// Encode encodes d as OpenSC does. Like OpenSC, it adds the field size of an EC key, which is not in the standard.
// keyReference is the content of the INTEGER with the key's number on the card, which is omitted if it is empty.
func (d Description) Encode(keyReference []byte) []byte {
	var common []byte
	if d.Label != "" {
		common = cvc.Append(common, tagUTF8String, []byte(d.Label))
	}
	common = append(common, tagBitString, 2, 0x06, 0xC0) // flags: private, modifiable
	common = append(common, tagOctetString, 1, 0x01)     // the user PIN's identifier

	size := []byte{tagInteger, 2, byte(d.Bits >> 8), byte(d.Bits)}
	var outerTag uint32
	var usage, subclass, keyPairSize []byte
	switch d.Family {
	case hsm.FamilyEC:
		outerTag, keyPairSize = keyblob.DescriptionEC, size
		usage = []byte{tagBitString, 3, 0x07, 0x30, 0x80} // sign, sign with recovery, derive
	case hsm.FamilyAES:
		outerTag = keyblob.DescriptionAES
		usage = []byte{tagBitString, 2, 0x06, 0xC0} // encrypt, decrypt
		subclass = cvc.Append(nil, tagSubclassAttributes, cvc.Append(nil, tagSequence, size))
	default:
		outerTag, keyPairSize = keyblob.DescriptionRSA, size
		usage = []byte{tagBitString, 2, 0x04, 0x70} // decrypt, sign, sign with recovery
	}

	class := cvc.Append(nil, tagOctetString, d.ID)
	class = append(class, usage...)
	if len(keyReference) > 0 {
		class = cvc.Append(class, tagInteger, keyReference)
	}
	emptyPath := cvc.Append(nil, tagSequence, []byte{tagOctetString, 0})
	typeAttributes := cvc.Append(nil, tagTypeAttributes, cvc.Append(nil, tagSequence, emptyPath, keyPairSize))
	return cvc.Append(nil, outerTag,
		cvc.Append(nil, tagSequence, common), cvc.Append(nil, tagSequence, class), subclass, typeAttributes)
}

// Parse parses the description at the start of data, which other software may have written. It ignores what follows,
// because a card's file can be longer than its content.
func Parse(data []byte) (Description, error) {
	outer, _, err := cvc.Take(data)
	if err != nil {
		return Description{}, err
	}
	families := map[uint32]hsm.Family{
		keyblob.DescriptionRSA: hsm.FamilyRSA, keyblob.DescriptionEC: hsm.FamilyEC,
		keyblob.DescriptionAES: hsm.FamilyAES,
	}
	d := Description{Family: families[outer.Tag]}
	parts, err := cvc.Split(outer.Value)
	wellFormed := len(parts) >= 3 && parts[0].Tag == tagSequence && parts[1].Tag == tagSequence
	if err != nil || d.Family == "" || !wellFormed {
		return Description{}, errFormat
	}
	common, err := cvc.Split(parts[0].Value)
	if err != nil {
		return Description{}, err
	}
	class, _ := cvc.Split(parts[1].Value) // a key can be used without an ID
	label, _ := cvc.Find(common, tagUTF8String)
	id, _ := cvc.Find(class, tagOctetString)
	d.Label, d.ID = string(label), append([]byte(nil), id...)

	sizeTag := uint32(tagTypeAttributes)
	if d.Family == hsm.FamilyAES {
		sizeTag = tagSubclassAttributes
	}
	if inner, found := cvc.Find(parts[2:], sizeTag); found {
		d.Bits = parseKeySize(inner)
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
