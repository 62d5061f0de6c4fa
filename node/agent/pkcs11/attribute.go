package pkcs11

import (
	"bytes"
	"encoding/binary"
)

// attribute is a PKCS #11 attribute of an object or a template. Its value is encoded as in
// p11-kit's protocol: a boolean is one byte (0 or 1), a number is eight big-endian bytes, and a
// byte string is stored as it is.
type attribute struct {
	kind  attributeType
	value []byte
}

// template is a list of attributes in which each type occurs at most once.
type template []attribute

// valueEncoding is the wire encoding of an attribute's value. The attribute's type determines it.
type valueEncoding int

const (
	encodingBytes valueEncoding = iota
	encodingBool
	encodingNumber
	encodingMechanisms
	encodingTemplate
)

// encoding returns the encoding that p11-kit uses for values of type t. If p11-kit does not know
// the type, it sends a byte string.
func (t attributeType) encoding() valueEncoding {
	switch t {
	case ckaToken, ckaPrivate, ckaTrusted, ckaSensitive, ckaEncrypt, ckaDecrypt, ckaWrap, ckaUnwrap,
		ckaSign, ckaSignRecover, ckaVerify, ckaVerifyRecover, ckaDerive, ckaExtractable, ckaLocal,
		ckaNeverExtractable, ckaAlwaysSensitive, ckaModifiable, ckaCopyable, ckaSecondaryAuth,
		ckaAlwaysAuthenticate, ckaWrapWithTrusted, ckaResetOnInit, ckaHasReset, ckaColor:
		return encodingBool
	case ckaClass, ckaCertificateType, ckaCertificateCategory, ckaJavaSecurityDomain, ckaKeyType,
		ckaModulusBits, ckaPrimeBits, ckaSubprimeBits, ckaValueBits, ckaValueLen, ckaKeyGenMechanism,
		ckaAuthPINFlags, ckaHWFeatureType, ckaMechanismType:
		return encodingNumber
	case ckaAllowedMechanisms:
		return encodingMechanisms
	case ckaWrapTemplate, ckaUnwrapTemplate, ckaDeriveTemplate:
		return encodingTemplate
	}
	if t >= ckaPixelX && t <= ckaBitsPerPixel { // the numeric properties of a token's display
		return encodingNumber
	}
	return encodingBytes
}

// boolean encodes v as an attribute value.
func boolean(v bool) []byte {
	if v {
		return []byte{1}
	}
	return []byte{0}
}

// number encodes v as an attribute value.
func number[T ~uint64](v T) []byte { return binary.BigEndian.AppendUint64(nil, uint64(v)) }

// template reads a list of attributes. A repeated attribute type makes the request malformed.
func (d *decoder) template() template { return d.nestedTemplate(maxTemplateDepth) }

// nestedTemplate reads a template of at most depth levels. The value of an attribute can itself be a template.
func (d *decoder) nestedTemplate(depth int) template {
	count := d.uint32()
	if depth == 0 || count > maxAttributes {
		d.fail()
		return nil
	}
	var t template
	for range count {
		a := d.attribute(depth)
		if _, duplicate := t.value(a.kind); duplicate {
			d.fail()
		}
		if d.malformed {
			return nil
		}
		t = append(t, a)
	}
	return t
}

// attribute reads one attribute: its type, an availability flag, a length and the value.
func (d *decoder) attribute(depth int) attribute {
	a := attribute{kind: attributeType(d.uint32())}
	if d.byte() == 0 {
		d.fail() // the value is marked as unavailable, which is valid only in a response
		return a
	}
	d.uint32() // skip the length of the value in the caller's memory
	switch a.kind.encoding() {
	case encodingBool:
		a.value = boolean(d.byte() != 0)
	case encodingNumber:
		a.value = d.consume(8)
	case encodingMechanisms:
		a.value = d.consume(uint64(d.uint32()) * 8)
	case encodingTemplate:
		// Validate the nested template, but store it in encoded form.
		before := d.rest
		d.nestedTemplate(depth - 1)
		a.value = before[:len(before)-len(d.rest)]
	default:
		a.value = d.bytes()
	}
	return a
}

// attribute writes an attribute with its value.
func (e *encoder) attribute(a attribute) {
	e.uint32(uint32(a.kind))
	e.byte(1)                      // the value is available
	e.uint32(uint32(len(a.value))) // the length of the value in the caller's memory
	if a.kind.encoding() == encodingBytes {
		e.uint32(uint32(len(a.value)))
	}
	e.body = append(e.body, a.value...)
}

// unavailableAttribute writes an attribute without a value, because the value is missing or sensitive.
func (e *encoder) unavailableAttribute(t attributeType) {
	e.uint32(uint32(t))
	e.byte(0)
}

func (t template) value(kind attributeType) ([]byte, bool) {
	for _, a := range t {
		if a.kind == kind {
			return a.value, true
		}
	}
	return nil, false
}

// boolOr returns the value of a boolean attribute, or fallback if the attribute is absent.
func (t template) boolOr(kind attributeType, fallback bool) bool {
	if v, ok := t.value(kind); ok {
		return bytes.Equal(v, boolean(true))
	}
	return fallback
}

// numberOr returns the value of a numeric attribute, or fallback if it is absent or not eight bytes long.
func (t template) numberOr(kind attributeType, fallback uint64) uint64 {
	if v, ok := t.value(kind); ok && len(v) == 8 {
		return binary.BigEndian.Uint64(v)
	}
	return fallback
}
