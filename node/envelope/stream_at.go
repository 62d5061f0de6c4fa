package envelope

import (
	"context"
	"crypto/cipher"
	"encoding/binary"
	"io"
	"math"
	"sync/atomic"
)

// NewReaderAt reads at any offset in what NewWriter wrote, which has size bytes in r. It
// checks the last segment at once, and so the length. Each other segment is checked when it
// is read. A read decrypts all segments of 64 KiB that it touches, except the one that was
// decrypted last. ReadAt may be called concurrently.
func (s *Sealer) NewReaderAt(ctx context.Context, r io.ReaderAt, size int64, additional []byte) (*io.SectionReader, error) {
	headers := make([]byte, headerSize+streamHeaderSize)
	size -= headerSize
	if size < streamHeaderSize+tagSize || size > math.MaxUint32*segmentSize { // in longer streams the numbers of segments would repeat
		return nil, ErrOpen
	}
	count := (size + segmentSize - 1) / segmentSize
	if err := readFull(r, headers, 0); err != nil {
		return nil, err
	}
	aead, err := s.openStream(ctx, headers, additional)
	if err != nil {
		return nil, err
	}
	a := &readerAt{r: r, aead: aead, noncePrefix: headers[len(headers)-noncePrefixSize:], size: size, count: count}
	if _, err := a.readSegment(count - 1); err != nil {
		return nil, err
	}
	return io.NewSectionReader(a, 0, size-streamHeaderSize-count*tagSize), nil
}

// readerAt is the plaintext of a stream.
type readerAt struct {
	r           io.ReaderAt
	aead        cipher.AEAD
	noncePrefix []byte
	size        int64 // of all segments and Tink's header
	count       int64
	last        atomic.Pointer[decryptedSegment] // small reads often need the same segment again
}

type decryptedSegment struct {
	number int64
	plain  []byte
}

// readSegment reads and decrypts one segment. Callers must not change it.
func (a *readerAt) readSegment(i int64) ([]byte, error) {
	if last := a.last.Load(); last != nil && last.number == i {
		return last.plain, nil
	}
	from, to := i*segmentSize, min((i+1)*segmentSize, a.size)
	if i == 0 {
		from = streamHeaderSize
	}
	sealed := make([]byte, to-from)
	if err := readFull(a.r, sealed, headerSize+from); err != nil {
		return nil, err
	}
	nonce := binary.BigEndian.AppendUint32(append(make([]byte, 0, nonceSize), a.noncePrefix...), uint32(i))
	if i == a.count-1 {
		nonce = append(nonce, 1)
	} else {
		nonce = append(nonce, 0)
	}
	plain, err := a.aead.Open(sealed[:0], nonce, sealed, nil)
	if err != nil {
		return nil, ErrOpen
	}
	a.last.Store(&decryptedSegment{i, plain})
	return plain, nil
}

// ReadAt implements io.ReaderAt for the plaintext. The SectionReader keeps reads within its
// length.
func (a *readerAt) ReadAt(p []byte, offset int64) (n int, err error) {
	for n < len(p) {
		// Tink's header takes the place of the first bytes of the first segment.
		position := streamHeaderSize + offset + int64(n)
		i, within := position/(segmentSize-tagSize), position%(segmentSize-tagSize)
		if i == 0 {
			within -= streamHeaderSize
		}
		plain, err := a.readSegment(i)
		if err != nil {
			return n, err
		}
		n += copy(p[n:], plain[within:])
	}
	return n, nil
}

// readFull reads len(p) bytes. It returns ErrOpen where there are fewer, because the stream
// was cut off.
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
