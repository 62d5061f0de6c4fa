package cvc

import "fmt"

// Element is one BER-TLV (tag, length, value) element. Its slices alias the input.
type Element struct {
	// Tag holds the tag's bytes as a big-endian number, such as 0x42 or 0x7F49.
	Tag   uint32
	Value []byte
	Whole []byte // tag, length and value
}

// Take parses the element at the start of data, and returns it with the remaining bytes. The tag and
// the length field may each have up to 3 bytes. The length must be definite, but its encoding need
// not be minimal. An error matches [ErrMalformed].
func Take(data []byte) (Element, []byte, error) {
	errInvalid := fmt.Errorf("%w: invalid BER-TLV encoding", ErrMalformed)
	if len(data) == 0 {
		return Element{}, nil, errInvalid
	}

	// If the low five bits are all set, the tag continues up to a byte whose high bit is clear.
	tag, offset := uint32(data[0]), 1
	if tag&0x1F == 0x1F {
		for more := true; more; offset++ {
			if offset == len(data) || offset == 3 {
				return Element{}, nil, errInvalid
			}
			tag = tag<<8 | uint32(data[offset])
			more = data[offset]&0x80 != 0
		}
	}
	if offset == len(data) {
		return Element{}, nil, errInvalid
	}

	// A length below 0x80 is stored directly. Otherwise the low bits count the length bytes that follow.
	length := int(data[offset])
	offset++
	if length >= 0x80 {
		lengthBytes := length - 0x80
		if lengthBytes < 1 || lengthBytes > 2 || lengthBytes > len(data)-offset {
			return Element{}, nil, errInvalid
		}
		length = 0
		for _, b := range data[offset : offset+lengthBytes] {
			length = length<<8 | int(b)
		}
		offset += lengthBytes
	}
	if length > len(data)-offset {
		return Element{}, nil, errInvalid
	}
	end := offset + length
	return Element{Tag: tag, Value: data[offset:end:end], Whole: data[:end:end]}, data[end:], nil
}

// Split parses data as a sequence of at most 64 elements.
func Split(data []byte) ([]Element, error) {
	var all []Element
	for len(data) > 0 {
		element, rest, err := Take(data)
		if err != nil {
			return nil, err
		}
		if all = append(all, element); len(all) > 64 {
			return nil, fmt.Errorf("%w: too many BER-TLV elements", ErrMalformed)
		}
		data = rest
	}
	return all, nil
}

// Find returns the value of the first element with the given tag, and reports whether there is one.
func Find(elements []Element, tag uint32) ([]byte, bool) {
	for _, e := range elements {
		if e.Tag == tag {
			return e.Value, true
		}
	}
	return nil, false
}

// Append appends an element with the shortest possible length field to out. The element's value is the
// concatenation of parts, and must not exceed 65,535 bytes.
func Append(out []byte, tag uint32, parts ...[]byte) []byte {
	for shift := 16; shift >= 0; shift -= 8 {
		if tag>>shift != 0 { // omit the tag's leading zero bytes
			out = append(out, byte(tag>>shift))
		}
	}

	n := 0
	for _, p := range parts {
		n += len(p)
	}
	switch {
	case n < 0x80:
		out = append(out, byte(n))
	case n < 0x100:
		out = append(out, 0x81, byte(n))
	default:
		out = append(out, 0x82, byte(n>>8), byte(n))
	}
	for _, p := range parts {
		out = append(out, p...)
	}
	return out
}
