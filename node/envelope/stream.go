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

// A stream consists of this package's header, followed by data in the AES-GCM-HKDF-Streaming format of the
// Tink library, which is the STREAM construction of Hoang, Reyhanitabar, Rogaway and Vizár (2015). Tink's
// header contains its own length (1 byte), a salt and a nonce prefix. A segment's nonce consists of that
// prefix, the segment number (4 bytes, big-endian), and a byte that is 1 for the final segment and 0
// otherwise.
const (
	segmentSize     = 64 << 10 // size of an encrypted segment; the first segment includes Tink's header
	tagSize         = 16
	saltSize        = 32
	noncePrefixSize = 7
	nonceSize       = noncePrefixSize + 4 + 1
	tinkHeaderSize  = 1 + saltSize + noncePrefixSize
)

// NewWriter returns a writer that encrypts a stream of up to 256 TiB and writes it to w in segments of 64
// KiB. The additional data has the same purpose as in [Sealer.Seal]. The writer is not safe for concurrent
// use.
//
// The caller must call Close to write the final segment, without which the stream cannot be opened. Close
// does not close w. Once w has returned an error, all later calls fail.
//
// The stream can be decrypted only while the [Store] has its data key, from which the stream's own key is
// derived. Close fails if the store may have lost that data key. In that case, call Close again later.
func (s *Sealer) NewWriter(ctx context.Context, w io.Writer, additional []byte) (io.WriteCloser, error) {
	// A data key is replaced once it has sealed a certain number of bytes. A stream is encrypted under its
	// own derived key, so it counts as 0 bytes towards that limit.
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

// beginStream writes both headers of a stream to w, and returns the writer for its segments.
func beginStream(w io.Writer, d *dataKey, additional []byte) (*noncebased.Writer, error) {
	header := make([]byte, tinkHeaderSize)
	header[0] = tinkHeaderSize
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
		PlaintextSegmentSize: segmentSize - tagSize, FirstCiphertextSegmentOffset: tinkHeaderSize,
	})
}

// NewReader returns a reader that decrypts a stream written by [Sealer.NewWriter]. The reader returns only
// authenticated data, and returns io.EOF only after the final segment. Until then, any read may detect that
// the stream was modified or truncated, and return [ErrOpen]. The reader is not safe for concurrent use.
func (s *Sealer) NewReader(ctx context.Context, r io.Reader, additional []byte) (io.Reader, error) {
	r = sourceReader{r}
	headers := make([]byte, headerSize+tinkHeaderSize)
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
		R: r, SegmentDecrypter: &segmentCipher{aead: aead},
		NonceSize: nonceSize, NoncePrefix: headers[len(headers)-noncePrefixSize:],
		CiphertextSegmentSize: segmentSize, FirstCiphertextSegmentOffset: tinkHeaderSize,
	})
	return &reader{stream: stream}, err
}

// openStream parses the headers of a stream, obtains its data key, and returns the cipher for its segments.
func (s *Sealer) openStream(ctx context.Context, headers, additional []byte) (cipher.AEAD, error) {
	id, header, err := cutHeader(headers, formatStream)
	if err != nil {
		return nil, err
	}
	if header[0] != tinkHeaderSize {
		return nil, ErrOpen
	}
	d, err := s.acquireKeyByID(ctx, id)
	if err != nil {
		return nil, err
	}
	defer s.cache.release(d)
	return streamCipher(d.key, header, additional)
}

// streamCipher returns the cipher of one stream. Its key is derived from the data key, the random salt in
// Tink's header, and the additional data. Because each stream has its own key, segment numbers are safe as
// nonces.
func streamCipher(key *secret.Bytes, header, additional []byte) (aead cipher.AEAD, err error) {
	secret.Do(func() {
		var baseKey, streamKey []byte
		if baseKey, err = derive(key, purposeStream, keySize); err != nil {
			return
		}
		defer secret.Wipe(baseKey)
		salt := header[1 : 1+saltSize]
		if streamKey, err = hkdf.Key(sha256.New, baseKey, salt, string(additional), keySize); err != nil {
			return
		}
		defer secret.Wipe(streamKey)
		var block cipher.Block
		if block, err = aes.NewCipher(streamKey); err != nil {
			return
		}
		aead, err = cipher.NewGCM(block)
	})
	return aead, err
}

// segmentCipher encrypts or decrypts segments for Tink. Each call overwrites the result of the previous one.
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

// writer wraps Tink's writer so that its first error is permanent. Tink's writer would continue after a
// failed Close, and encrypt further data under a nonce that it has already used.
type writer struct {
	stream *noncebased.Writer
	err    error

	// The writer holds a reference to the data key until Close, so that the sealer can write the key back if
	// the store loses it.
	sealer  *Sealer
	dataKey *dataKey        // nil after Close
	cleanup runtime.Cleanup // releases dataKey if the writer is garbage-collected without Close
}

func (w *writer) Write(p []byte) (n int, err error) {
	if w.err == nil {
		n, w.err = w.stream.Write(p)
	}
	return n, w.err
}

// Close writes the final segment and releases the data key. The store may have been restored from a backup
// while the stream was being written, so Close first checks that it still has the key, unless a check is recent.
func (w *writer) Close() error {
	if w.dataKey != nil {
		if w.err == nil {
			if err := w.sealer.checkIfDue(w.dataKey); err != nil {
				return err // the stream stays open, so Close can be retried
			}
			if w.sealer.isVersionDestroyed(w.dataKey) {
				w.err = errVersionDestroyed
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

// reader wraps Tink's reader so that its first error is permanent. After rejecting a forged final segment,
// Tink's reader would return io.EOF on the next call, as if the stream were complete.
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

// sourceReader distinguishes a broken connection from the end of a stream. io.ReadFull can report either as
// io.ErrUnexpectedEOF, so sourceReader wraps that error when it comes from the underlying reader.
type sourceReader struct{ io.Reader }

func (s sourceReader) Read(p []byte) (int, error) {
	n, err := s.Reader.Read(p)
	if err == io.ErrUnexpectedEOF {
		err = fmt.Errorf("envelope: read: %w", err)
	}
	return n, err
}
