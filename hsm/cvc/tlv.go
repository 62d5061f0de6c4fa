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
	errInvalid := fmt.Errorf("%w: not BER-TLV", ErrMalformed)
	if len(data) == 0 {
		return Element{}, nil, errInvalid
	}

	// If the low five bits are all set, the tag continues up to a byte whose high bit is clear.
	tag, i := uint32(data[0]), 1
	if tag&0x1F == 0x1F {
		for more := true; more; i++ {
			if i == len(data) || i == 3 {
				return Element{}, nil, errInvalid
			}
			tag, more = tag<<8|uint32(data[i]), data[i]&0x80 != 0
		}
	}
	if i == len(data) {
		return Element{}, nil, errInvalid
	}

	// A length below 0x80 is stored directly. Otherwise the low bits count the length bytes that follow.
	n := int(data[i])
	i++
	if n >= 0x80 {
		lengthBytes := n - 0x80
		if lengthBytes < 1 || lengthBytes > 2 || lengthBytes > len(data)-i {
			return Element{}, nil, errInvalid
		}
		n = 0
		for _, b := range data[i : i+lengthBytes] {
			n = n<<8 | int(b)
		}
		i += lengthBytes
	}
	if n > len(data)-i {
		return Element{}, nil, errInvalid
	}
	end := i + n
	return Element{Tag: tag, Value: data[i:end:end], Whole: data[:end:end]}, data[end:], nil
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
			return nil, fmt.Errorf("%w: too many elements", ErrMalformed)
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
		if b := byte(tag >> shift); tag>>shift != 0 {
			out = append(out, b)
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
