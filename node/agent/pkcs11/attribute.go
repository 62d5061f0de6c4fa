package pkcs11

import (
	"bytes"
	"encoding/binary"
)

// attribute is an attribute of an object or of a template. Its value is encoded as in the
// protocol: a truth value is one byte, 0 or 1, a number is eight bytes, and any other value
// is its own bytes.
type attribute struct {
	kind  attributeType
	value []byte
}

// template is a list of attributes. No type is in it twice.
type template []attribute

// valueEncoding is how the value of an attribute is encoded. It depends on the type.
type valueEncoding int

const (
	encodingBytes valueEncoding = iota
	encodingBool
	encodingNumber
	encodingMechanisms
	encodingTemplate
)

// encoding returns the form that p11-kit uses. For types that p11-kit does not know that is
// bytes.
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
	if t >= ckaPixelX && t <= ckaBitsPerPixel {
		return encodingNumber
	}
	return encodingBytes
}

func boolean(v bool) []byte {
	if v {
		return []byte{1}
	}
	return []byte{0}
}

func number[T ~uint64](v T) []byte { return binary.BigEndian.AppendUint64(nil, uint64(v)) }

// template reads the attributes that a caller gives.
func (d *decoder) template() template { return d.nestedTemplate(maxTemplates) }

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

func (d *decoder) attribute(depth int) attribute {
	a := attribute{kind: attributeType(d.uint32())}
	if d.byte() == 0 {
		d.fail() // a value without a length, which only answers have
		return a
	}
	d.uint32() // its length in the caller's memory
	switch a.kind.encoding() {
	case encodingBool:
		a.value = boolean(d.byte() != 0)
	case encodingNumber:
		a.value = d.take(8)
	case encodingMechanisms:
		a.value = d.take(uint64(d.uint32()) * 8)
	case encodingTemplate:
		before := d.rest
		d.nestedTemplate(depth - 1)
		a.value = before[:len(before)-len(d.rest)]
	default:
		a.value = d.bytes()
	}
	return a
}

// attribute writes an attribute with its value. The first length is that of the value in the
// caller's memory.
func (e *encoder) attribute(a attribute) {
	e.uint32(uint32(a.kind))
	e.byte(1)
	e.uint32(uint32(len(a.value)))
	if a.kind.encoding() == encodingBytes {
		e.uint32(uint32(len(a.value)))
	}
	e.body = append(e.body, a.value...)
}

// unavailableAttribute writes an attribute without a value, because the caller cannot get it.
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

// boolOr returns a truth value, or otherwise where the template does not have it.
func (t template) boolOr(kind attributeType, fallback bool) bool {
	if v, ok := t.value(kind); ok {
		return bytes.Equal(v, boolean(true))
	}
	return fallback
}

// numberOr returns a number, or otherwise where the template does not have it.
func (t template) numberOr(kind attributeType, fallback uint64) uint64 {
	if v, ok := t.value(kind); ok && len(v) == 8 {
		return binary.BigEndian.Uint64(v)
	}
	return fallback
}
