package envelope

import (
	"context"
	"crypto/cipher"
	"encoding/binary"
	"io"
	"math"
	"sync/atomic"
)

// NewReaderAt provides random access to the plaintext of a stream written by [Sealer.NewWriter]. The
// encrypted stream occupies the first size bytes of r. additional must be the additional data with which the
// stream was written. If the stream cannot be authenticated, the error is [ErrOpen].
//
// NewReaderAt authenticates the final segment, and thus the length, before it returns. The other segments
// are authenticated when they are read. A read decrypts every 64 KiB segment that it overlaps, except that
// the most recently decrypted segment is cached. ReadAt may be called concurrently.
func (s *Sealer) NewReaderAt(ctx context.Context, r io.ReaderAt, size int64,
	additional []byte) (*io.SectionReader, error) {
	// See readerAt for the layout of the stream and its two headers.
	headers := make([]byte, headerSize+tinkHeaderSize)
	bodySize := size - headerSize
	// Even an empty stream has a header and a tag. Above the upper limit, the 32-bit segment numbers would repeat.
	if bodySize < tinkHeaderSize+tagSize || bodySize > math.MaxUint32*segmentSize {
		return nil, ErrOpen
	}
	segments := (bodySize + segmentSize - 1) / segmentSize
	if err := readFull(r, headers, 0); err != nil {
		return nil, err
	}
	aead, err := s.openStream(ctx, headers, additional)
	if err != nil {
		return nil, err
	}
	noncePrefix := headers[len(headers)-noncePrefixSize:]
	a := &readerAt{r: r, aead: aead, noncePrefix: noncePrefix, bodySize: bodySize, segmentCount: segments}
	if _, err := a.readSegment(segments - 1); err != nil {
		return nil, err
	}
	plaintextSize := bodySize - tinkHeaderSize - segments*tagSize
	return io.NewSectionReader(a, 0, plaintextSize), nil
}

// readerAt decrypts the segments of a stream on demand.
//
// A stream consists of this package's header (headerSize bytes) and a body in the streaming format of the Tink
// library. The body is divided into segments of segmentSize bytes, of which the last may be shorter:
//
//	first segment:  Tink's header | ciphertext | tag
//	other segments: ciphertext | tag
type readerAt struct {
	r            io.ReaderAt
	aead         cipher.AEAD
	noncePrefix  []byte
	bodySize     int64 // total size of Tink's header and the encrypted segments
	segmentCount int64
	lastRead     atomic.Pointer[decryptedSegment] // cached, because small reads often need the same segment again
}

type decryptedSegment struct {
	number int64
	plain  []byte
}

// readSegment returns the plaintext of segment i. The result is cached, so callers must not modify it.
func (a *readerAt) readSegment(i int64) ([]byte, error) {
	if last := a.lastRead.Load(); last != nil && last.number == i {
		return last.plain, nil
	}
	from, to := i*segmentSize, min((i+1)*segmentSize, a.bodySize)
	if i == 0 {
		from = tinkHeaderSize
	}
	sealed := make([]byte, to-from)
	if err := readFull(a.r, sealed, headerSize+from); err != nil {
		return nil, err
	}
	nonce := binary.BigEndian.AppendUint32(append(make([]byte, 0, nonceSize), a.noncePrefix...), uint32(i))
	if i == a.segmentCount-1 {
		nonce = append(nonce, 1) // marks the final segment
	} else {
		nonce = append(nonce, 0)
	}
	plain, err := a.aead.Open(sealed[:0], nonce, sealed, nil)
	if err != nil {
		return nil, ErrOpen
	}
	a.lastRead.Store(&decryptedSegment{i, plain})
	return plain, nil
}

// ReadAt implements io.ReaderAt for the plaintext. The SectionReader keeps reads within its
// length.
func (a *readerAt) ReadAt(p []byte, offset int64) (n int, err error) {
	for n < len(p) {
		// Without its tag, a full segment has segmentSize-tagSize bytes. Counting Tink's header as if it were
		// plaintext makes that true of the first segment too, so one division finds the segment and the offset.
		position := tinkHeaderSize + offset + int64(n)
		i, within := position/(segmentSize-tagSize), position%(segmentSize-tagSize)
		if i == 0 {
			within -= tinkHeaderSize
		}
		plain, err := a.readSegment(i)
		if err != nil {
			return n, err
		}
		n += copy(p[n:], plain[within:])
	}
	return n, nil
}

// readFull reads exactly len(p) bytes at offset. It returns ErrOpen if the stream is truncated.
func readFull(r io.ReaderAt, p []byte, offset int64) error {
	n, err := r.ReadAt(p, offset)
	if n == len(p) {
		return nil
	}
	if err == io.EOF {
		return ErrOpen
	}
	return err
}
