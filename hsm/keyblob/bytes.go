package keyblob

import (
	"crypto/subtle"
	"encoding/binary"
	"fmt"
	"math/big"
)

// writer appends to a buffer that has its full size from the start: growing it would
// leave a copy of the plaintext in memory.
type writer struct{ b []byte }

func newWriter() *writer { return &writer{b: make([]byte, 0, MaxBlob)} }

// extend appends n zero bytes for the caller to fill.
func (w *writer) extend(n int) []byte {
	start := len(w.b)
	w.b = w.b[:start+n]
	return w.b[start:]
}

func (w *writer) byte(v byte)             { w.extend(1)[0] = v }
func (w *writer) uint16(v int)            { binary.BigEndian.PutUint16(w.extend(2), uint16(v)) }
func (w *writer) raw(b []byte)            { copy(w.extend(len(b)), b) }
func (w *writer) lengthPrefixed(b []byte) { w.uint16(len(b)); w.raw(b) }
func (w *writer) extendPrefixed(n int) []byte {
	w.uint16(n)
	return w.extend(n)
}

// number appends n as a big-endian LV of exactly size bytes.
func (w *writer) number(n *big.Int, size int) { n.FillBytes(w.extendPrefixed(size)) }

// reader takes fields off the front of a buffer. Fields point into the buffer. After the
// first field that does not fit, err is set and every further field is empty.
type reader struct {
	rest []byte
	err  error
}

func (r *reader) raw(n int, name string) []byte {
	if r.err != nil {
		return nil
	}
	if n > len(r.rest) {
		r.err = fmt.Errorf("%w: %s: cut short", ErrMalformed, name)
		return nil
	}
	b := r.rest[:n:n]
	r.rest = r.rest[n:]
	return b
}

func (r *reader) uint16(name string) int {
	b := r.raw(2, name)
	if b == nil {
		return 0
	}
	return int(binary.BigEndian.Uint16(b))
}

// lengthPrefixed takes a 2-byte length and that many bytes, at most limit.
func (r *reader) lengthPrefixed(limit int, name string) []byte {
	n := r.uint16(name)
	if r.err == nil && n > limit {
		r.err = fmt.Errorf("%w: %s: %d bytes, at most %d", ErrMalformed, name, n, limit)
	}
	return r.raw(n, name)
}

// number takes an LV of at most size bytes. Some devices leave out leading zeros: number
// adds them, up to size. The result is a copy, which the caller wipes.
func (r *reader) number(size int, name string) []byte {
	b := r.lengthPrefixed(size, name)
	if r.err == nil && len(b) == 0 {
		r.err = fmt.Errorf("%w: %s: empty", ErrMalformed, name)
	}
	out := make([]byte, size)
	copy(out[size-len(b):], b)
	return out
}

// checkPadding checks that only padding is left: 80 00.. to the end of the block. If the fields
// fill the last block, some devices write no padding: that is accepted too.
func (r *reader) checkPadding() error {
	if r.err != nil || len(r.rest) == 0 {
		return r.err
	}
	bad := r.rest[0] ^ 0x80
	for _, b := range r.rest[1:] {
		bad |= b
	}
	if bad != 0 || len(r.rest) > 16 {
		return fmt.Errorf("%w: padding", ErrMalformed)
	}
	return nil
}

// equal compares in constant time.
func equal(a, b []byte) bool { return subtle.ConstantTimeCompare(a, b) == 1 }
