package keyblob

import (
	"crypto/subtle"
	"encoding/binary"
	"fmt"
	"math/big"
)

// writer appends the fields of a blob to a buffer of fixed capacity. Growing the buffer would leave a
// copy of the plaintext in memory, so writing more than MaxBlob bytes panics instead.
//
// Integers are big-endian. A length-prefixed field is a 2-byte length followed by that many bytes.
type writer struct{ buf []byte }

func newWriter() *writer { return &writer{buf: make([]byte, 0, MaxBlob)} }

// extend appends n zero bytes for the caller to fill.
func (w *writer) extend(n int) []byte {
	start := len(w.buf)
	w.buf = w.buf[:start+n]
	return w.buf[start:]
}

func (w *writer) byte(v byte)             { w.extend(1)[0] = v }
func (w *writer) uint16(v int)            { binary.BigEndian.PutUint16(w.extend(2), uint16(v)) }
func (w *writer) raw(b []byte)            { copy(w.extend(len(b)), b) }
func (w *writer) lengthPrefixed(b []byte) { w.uint16(len(b)); w.raw(b) }

// extendPrefixed appends a length-prefixed field of n zero bytes for the caller to fill.
func (w *writer) extendPrefixed(n int) []byte {
	w.uint16(n)
	return w.extend(n)
}

// number appends n as a length-prefixed field, padded with leading zeros to exactly size bytes.
func (w *writer) number(n *big.Int, size int) { n.FillBytes(w.extendPrefixed(size)) }

// reader consumes fields from the front of a buffer. The slices that raw and lengthPrefixed return
// alias that buffer. The first error is stored in err, after which all reads return empty or zero
// values, so that a caller can check err once. The name arguments identify a field in errors.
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

// lengthPrefixed reads a 2-byte length, which must not exceed limit, and then that many bytes.
func (r *reader) lengthPrefixed(limit int, name string) []byte {
	n := r.uint16(name)
	if r.err == nil && n > limit {
		r.err = fmt.Errorf("%w: %s: %d bytes, at most %d", ErrMalformed, name, n, limit)
	}
	return r.raw(n, name)
}

// number reads a length-prefixed integer of 1 to size bytes. Some devices omit leading zeros, so the
// result is padded to size bytes. It is a copy, which the caller must wipe.
func (r *reader) number(size int, name string) []byte {
	b := r.lengthPrefixed(size, name)
	if r.err == nil && len(b) == 0 {
		r.err = fmt.Errorf("%w: %s: empty", ErrMalformed, name)
	}
	out := make([]byte, size)
	copy(out[size-len(b):], b)
	return out
}

// checkPadding returns the error of an earlier read, if any. Otherwise it checks that only padding is
// left: 0x80 followed by zeros, at most one 16-byte block in all. It also accepts no padding, which
// some devices omit if the fields fill the last block.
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

// equal reports whether a and b are equal, in a time that does not depend on their contents.
func equal(a, b []byte) bool { return subtle.ConstantTimeCompare(a, b) == 1 }
