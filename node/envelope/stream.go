package envelope

import (
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"io"
	"runtime"

	"github.com/tink-crypto/tink-go/v2/streamingaead/subtle/noncebased"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// After our header, a stream is what Tink calls AES-GCM-HKDF-Streaming: the STREAM
// construction of Hoang, Reyhanitabar, Rogaway and Vizár (2015). Tink's header has its own
// length (1), a salt (32) and the prefix of the nonces (7). A nonce ends with the number of
// the segment (4, big-endian) and a byte that is 1 for the last segment, else 0.
const (
	segmentSize      = 64 << 10 // encrypted; the first one includes Tink's header
	tagSize          = 16
	saltSize         = 32
	noncePrefixSize  = 7
	nonceSize        = noncePrefixSize + 4 + 1
	streamHeaderSize = 1 + saltSize + noncePrefixSize
)

// NewWriter encrypts a value of any length, up to 256 TiB, and writes it to w in segments of
// 64 KiB. Close writes the last segment, without which the stream does not open. It does not
// close w. After an error of w all later calls fail. Close can also fail because the store may
// have lost the data key: then call it again later. The writer is for one goroutine.
func (s *Sealer) NewWriter(ctx context.Context, w io.Writer, additional []byte) (io.WriteCloser, error) {
	d, err := s.acquireSealingKey(ctx, 0)
	if err != nil {
		return nil, err
	}
	stream, err := beginStream(w, d, additional)
	if err != nil {
		s.cache.release(d)
		return nil, err
	}
	sealing := &writer{stream: stream, sealer: s, dataKey: d}
	sealing.cleanup = runtime.AddCleanup(sealing, s.cache.release, d)
	return sealing, nil
}

// beginStream writes the headers of a stream.
func beginStream(w io.Writer, d *dataKey, additional []byte) (*noncebased.Writer, error) {
	header := make([]byte, streamHeaderSize)
	header[0] = streamHeaderSize
	rand.Read(header[1:])
	aead, err := streamCipher(d.key, header, additional)
	if err != nil {
		return nil, err
	}
	if _, err := w.Write(append(appendHeader(nil, formatStream, d.id), header...)); err != nil {
		return nil, err
	}
	return noncebased.NewWriter(noncebased.WriterParams{
		W: w, SegmentEncrypter: &segmentCipher{aead: aead}, NonceSize: nonceSize, NoncePrefix: header[1+saltSize:],
		PlaintextSegmentSize: segmentSize - tagSize, FirstCiphertextSegmentOffset: streamHeaderSize,
	})
}

// NewReader decrypts what NewWriter wrote. It returns only authentic data, and io.EOF only
// after the last segment. Until then a read may still find that the value was cut off, and
// return [ErrOpen]. The reader is for one goroutine.
func (s *Sealer) NewReader(ctx context.Context, r io.Reader, additional []byte) (io.Reader, error) {
	r = sourceReader{r}
	headers := make([]byte, headerSize+streamHeaderSize)
	if _, err := io.ReadFull(r, headers); err == io.EOF || err == io.ErrUnexpectedEOF {
		return nil, ErrOpen
	} else if err != nil {
		return nil, err
	}
	aead, err := s.openStream(ctx, headers, additional)
	if err != nil {
		return nil, err
	}
	stream, err := noncebased.NewReader(noncebased.ReaderParams{
		R: r, SegmentDecrypter: &segmentCipher{aead: aead}, NonceSize: nonceSize, NoncePrefix: headers[len(headers)-noncePrefixSize:],
		CiphertextSegmentSize: segmentSize, FirstCiphertextSegmentOffset: streamHeaderSize,
	})
	return &reader{stream: stream}, err
}

// openStream makes the cipher of a stream from its headers.
func (s *Sealer) openStream(ctx context.Context, headers, additional []byte) (cipher.AEAD, error) {
	id, header, err := cutHeader(headers, formatStream)
	if err != nil {
		return nil, err
	}
	if header[0] != streamHeaderSize {
		return nil, ErrOpen
	}
	d, err := s.acquireKeyByID(ctx, id)
	if err != nil {
		return nil, err
	}
	defer s.cache.release(d)
	return streamCipher(d.key, header, additional)
}

// streamCipher makes the cipher of one stream. Each stream has its own key, so the numbers of
// its segments are nonces that were never used before with that key.
func streamCipher(key *secret.Bytes, header, additional []byte) (aead cipher.AEAD, err error) {
	secret.Do(func() {
		var baseKey, streamKey []byte
		if baseKey, err = derive(key, purposeStream, 32); err != nil {
			return
		}
		defer secret.Wipe(baseKey)
		if streamKey, err = hkdf.Key(sha256.New, baseKey, header[1:1+saltSize], string(additional), 32); err != nil {
			return
		}
		defer secret.Wipe(streamKey)
		var block cipher.Block
		if block, err = aes.NewCipher(streamKey); err == nil {
			aead, err = cipher.NewGCM(block)
		}
	})
	return aead, err
}

// segmentCipher encrypts or decrypts segments one by one into the same buffer.
type segmentCipher struct {
	aead   cipher.AEAD
	buffer []byte
}

func (s *segmentCipher) EncryptSegment(segment, nonce []byte) ([]byte, error) {
	s.buffer = s.aead.Seal(s.buffer[:0], nonce, segment, nil)
	return s.buffer, nil
}

func (s *segmentCipher) DecryptSegment(segment, nonce []byte) ([]byte, error) {
	plain, err := s.aead.Open(s.buffer[:0], nonce, segment, nil)
	if err != nil {
		return nil, ErrOpen
	}
	s.buffer = plain
	return plain, nil
}

// writer stops at the first error. Tink's writer would go on, and encrypt data that is
// written after a failed Close under a nonce that was used before.
type writer struct {
	stream *noncebased.Writer
	err    error

	// The data key stays in memory until the stream has ended, so that the sealer can put it
	// back into the store.
	sealer  *Sealer
	dataKey *dataKey        // nil after Close
	cleanup runtime.Cleanup // releases it where the caller never calls Close
}

func (w *writer) Write(p []byte) (n int, err error) {
	if w.err == nil {
		n, w.err = w.stream.Write(p)
	}
	return n, w.err
}

func (w *writer) Close() error {
	if w.dataKey != nil {
		if w.err == nil {
			if err := w.sealer.checkIfDue(w.dataKey); err != nil {
				return err // the stream goes on, and can be closed later
			}
		}
		defer w.sealer.cache.releaseAfterSeal(w.dataKey)
		w.cleanup.Stop()
		w.dataKey = nil
	}
	if w.err == nil {
		w.err = w.stream.Close()
	}
	return w.err
}

// reader stops at the first error. Tink's reader would return io.EOF at the next call after a
// last segment that is not authentic.
type reader struct {
	stream *noncebased.Reader
	err    error
}

func (r *reader) Read(p []byte) (n int, err error) {
	if r.err == nil {
		n, r.err = r.stream.Read(p)
	}
	return n, r.err
}

// sourceReader makes a broken connection different from the end of a stream. Both can be
// io.ErrUnexpectedEOF, so source wraps that error where it comes from the underlying reader.
type sourceReader struct{ io.Reader }

func (s sourceReader) Read(p []byte) (int, error) {
	n, err := s.Reader.Read(p)
	if err == io.ErrUnexpectedEOF {
		err = fmt.Errorf("envelope: read: %w", err)
	}
	return n, err
}
