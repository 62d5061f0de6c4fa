package pkcs11

// This file implements the encoding of p11-kit's RPC protocol. A message has a header of three big-endian
// 32-bit integers (the message number, the length of the options and the length of the body), which is
// followed by the options and the body.

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"strings"
)

// These constants limit what a client may send.
const (
	maxMessage       = 4 << 20 // bytes in a body; longer data must be sent in parts, as with C_SignUpdate
	maxAttributes    = 256     // attributes in one template
	maxTemplateDepth = 4       // levels of nested templates
)

// nullBytes is sent in place of a byte array's length to represent a null pointer.
const nullBytes = 0xFFFFFFFF

// One of these bytes precedes an array whose elements are optional.
const (
	lengthOnly     = 0 // only the length follows
	elementsFollow = 1 // the length and the elements follow
)

// message is a request or a response, without its options. A response has the number of its request.
type message struct {
	number uint32
	body   []byte
}

// errTooLong means that readMessage has skipped a body longer than maxMessage. The connection remains usable.
var errTooLong = fmt.Errorf("pkcs11: the request is longer than %d bytes: send less data in each call", maxMessage)

// readMessage reads a request. It allocates memory as the bytes arrive, instead of trusting the length in the header.
func readMessage(from io.Reader) (message, error) {
	var header [12]byte
	if _, err := io.ReadFull(from, header[:]); err != nil {
		return message{}, err
	}
	m := message{number: binary.BigEndian.Uint32(header[:4])}
	optionsLen, bodyLen := binary.BigEndian.Uint32(header[4:8]), binary.BigEndian.Uint32(header[8:])
	// Skip the options, which only name the PKCS #11 module.
	if _, err := io.CopyN(io.Discard, from, int64(optionsLen)); err != nil {
		return m, unexpectedEOF(err)
	}
	if bodyLen > maxMessage {
		if _, err := io.CopyN(io.Discard, from, int64(bodyLen)); err != nil {
			return m, unexpectedEOF(err)
		}
		return m, errTooLong
	}
	var err error
	m.body, err = io.ReadAll(io.LimitReader(from, int64(bodyLen)))
	if err == nil && len(m.body) < int(bodyLen) {
		return m, io.ErrUnexpectedEOF
	}
	return m, err
}

// unexpectedEOF converts io.EOF to io.ErrUnexpectedEOF, for a read in the middle of a message.
func unexpectedEOF(err error) error {
	if errors.Is(err, io.EOF) {
		return io.ErrUnexpectedEOF
	}
	return err
}

// appendMessage appends the encoding of a response, which has no options.
func appendMessage(to []byte, m message) []byte {
	to = binary.BigEndian.AppendUint32(to, m.number)
	to = binary.BigEndian.AppendUint32(to, 0) // the length of the options
	to = binary.BigEndian.AppendUint32(to, uint32(len(m.body)))
	return append(to, m.body...)
}

// decoder reads consecutive values from a request's body. If a value is truncated or exceeds a limit, the decoder
// sets malformed, and returns zero for that value and all later ones.
type decoder struct {
	rest      []byte
	malformed bool
}

func (d *decoder) fail() {
	d.malformed, d.rest = true, nil
}

// consume returns the next n bytes without copying them, or nil if fewer remain.
func (d *decoder) consume(n uint64) []byte {
	if n > uint64(len(d.rest)) {
		d.fail()
		return nil
	}
	taken := d.rest[:n:n]
	d.rest = d.rest[n:]
	return taken
}

func (d *decoder) byte() byte {
	if b := d.consume(1); b != nil {
		return b[0]
	}
	return 0
}

func (d *decoder) uint32() uint32 {
	if b := d.consume(4); b != nil {
		return binary.BigEndian.Uint32(b)
	}
	return 0
}

func (d *decoder) uint64() uint64 {
	if b := d.consume(8); b != nil {
		return binary.BigEndian.Uint64(b)
	}
	return 0
}

// bytes reads a byte array that is prefixed with its length. It returns nil for a null pointer.
func (d *decoder) bytes() []byte {
	n := d.uint32()
	if n == nullBytes {
		return nil
	}
	return d.consume(uint64(n))
}

// data reads an optional byte array. It returns nil if only the length was sent.
func (d *decoder) data() []byte {
	if marker := d.byte(); marker == lengthOnly {
		d.uint32() // skip the length
		return nil
	}
	return d.bytes()
}

// capacity is the size of the output buffer that the caller of a PKCS #11 function has supplied. A caller usually
// calls the function twice: first without a buffer to query the length of the result, and then with a buffer.
type capacity uint32

const (
	noBuffer    capacity = 0          // a null pointer, with which the caller queries the length
	emptyBuffer capacity = 0xFFFFFFFF // a buffer of size zero
)

// canHold reports whether the caller supplied a buffer with space for n elements.
func (c capacity) canHold(n int) bool {
	switch c {
	case noBuffer:
		return false
	case emptyBuffer:
		return n == 0
	}
	return uint64(n) <= uint64(c)
}

func (d *decoder) capacity() capacity { return capacity(d.uint32()) }

// encoder writes the values of a response's body.
type encoder struct{ body []byte }

func (e *encoder) byte(v byte)     { e.body = append(e.body, v) }
func (e *encoder) uint32(v uint32) { e.body = binary.BigEndian.AppendUint32(e.body, v) }
func (e *encoder) uint64(v uint64) { e.body = binary.BigEndian.AppendUint64(e.body, v) }

func (e *encoder) bytes(v []byte) {
	e.uint32(uint32(len(v)))
	e.body = append(e.body, v...)
}

// text writes a string of exactly size bytes. It truncates v at a character boundary and pads it with spaces.
func (e *encoder) text(v string, size int) {
	padded := bytes.Repeat([]byte{' '}, size)
	copy(padded, strings.ToValidUTF8(v[:min(len(v), size)], ""))
	e.bytes(padded)
}

func (e *encoder) version(major, minor byte) { e.body = append(e.body, major, minor) }

// data writes an array if the caller's buffer is large enough, and otherwise only its length.
func (e *encoder) data(v []byte, buffer capacity) {
	if !buffer.canHold(len(v)) {
		e.length(len(v))
		return
	}
	e.byte(elementsFollow)
	e.bytes(v)
}

// length writes the length of data for which the caller's buffer is too small.
func (e *encoder) length(n int) {
	e.byte(lengthOnly)
	e.uint32(uint32(n))
}

// numbers writes a list of numbers if the caller's buffer is large enough, and otherwise only
// its length.
func (e *encoder) numbers(v []uint64, buffer capacity) {
	if !buffer.canHold(len(v)) {
		e.length(len(v))
		return
	}
	e.byte(elementsFollow)
	e.uint32(uint32(len(v)))
	for _, n := range v {
		e.uint64(n)
	}
}
