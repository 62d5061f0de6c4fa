package helper

import (
	"encoding/binary"
	"fmt"
	"io"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// MaxFrame is the maximum size of a request or response, in bytes.
const MaxFrame = 1 << 20

// A frame consists of a four-byte big-endian length and a payload of that length, which is a request or a response.
const headerSize = 4

// bufferSize is the size of the buffers that readers and writers reuse between frames.
const bufferSize = 4096

// writer writes frames. It sends several small frames with one write.
type writer struct {
	to io.Writer
	// buffer holds the data that has not been written yet. It is wiped after each write and reused.
	buffer []byte
}

func newWriter(to io.Writer) *writer { return &writer{to: to, buffer: make([]byte, 0, bufferSize)} }

// fits reports whether the buffer has room for a frame with this payload.
func (w *writer) fits(payload []byte) bool {
	return len(w.buffer)+headerSize+len(payload) <= cap(w.buffer)
}

// add buffers a frame, flushing first if there is no space for it. A frame larger than the buffer is written directly.
func (w *writer) add(payload []byte) error {
	fits := w.fits(payload)
	if !fits {
		if err := w.flush(); err != nil {
			return err
		}
		fits = w.fits(payload)
	}
	w.buffer = binary.BigEndian.AppendUint32(w.buffer, uint32(len(payload)))
	if fits {
		w.buffer = append(w.buffer, payload...)
		return nil
	}
	if err := w.flush(); err != nil {
		return err
	}
	_, err := w.to.Write(payload)
	return err
}

func (w *writer) flush() error {
	if len(w.buffer) == 0 {
		return nil
	}
	_, err := w.to.Write(w.buffer)
	secret.Wipe(w.buffer)
	w.buffer = w.buffer[:0]
	return err
}

// reader reads frames. Frames may contain secrets, so it wipes each one from its buffer when it returns the payload.
type reader struct {
	from       io.Reader
	buffer     []byte
	start, end int // buffer[start:end] has been read but not yet returned
}

func newReader(from io.Reader) *reader { return &reader{from: from, buffer: make([]byte, bufferSize)} }

// hasBuffered reports whether more data was read than returned.
func (r *reader) hasBuffered() bool { return r.end > r.start }

// next returns a copy of the next frame's payload, which the caller must wipe. It returns io.EOF if the stream ends
// between frames.
func (r *reader) next() (payload []byte, err error) {
	if err := r.fill(headerSize); err != nil {
		return nil, err
	}
	size := headerSize + int(binary.BigEndian.Uint32(r.buffer[r.start:]))
	if size > headerSize+MaxFrame {
		return nil, fmt.Errorf("internal error: helper message is too large (%d bytes)", size)
	}
	if err := r.fill(size); err != nil {
		return nil, err
	}
	frame := r.buffer[r.start : r.start+size]
	payload = append(make([]byte, 0, size-headerSize), frame[headerSize:]...)
	secret.Wipe(frame)
	r.start += size
	if r.start == r.end {
		r.start, r.end = 0, 0
		if len(r.buffer) > bufferSize { // release a buffer that was enlarged for a big frame
			r.buffer = make([]byte, bufferSize)
		}
	}
	return payload, nil
}

// fill reads until at least n bytes are buffered.
func (r *reader) fill(n int) error {
	if r.end-r.start >= n {
		return nil
	}
	if len(r.buffer)-r.start < n {
		r.reserve(n)
	}
	for r.end-r.start < n {
		got, err := r.from.Read(r.buffer[r.end:])
		r.end += got
		if err != nil && r.end-r.start < n {
			if err == io.EOF && r.end > r.start {
				err = io.ErrUnexpectedEOF
			}
			return err
		}
	}
	return nil
}

// reserve moves the buffered data to the start of a buffer of at least n bytes, and wipes its old location.
func (r *reader) reserve(n int) {
	unread := r.buffer[r.start:r.end]
	if n > len(r.buffer) {
		larger := make([]byte, n)
		copy(larger, unread)
		secret.Wipe(r.buffer)
		r.buffer = larger
	} else {
		copy(r.buffer, unread)
		secret.Wipe(r.buffer[len(unread):])
	}
	r.start, r.end = 0, len(unread)
}
