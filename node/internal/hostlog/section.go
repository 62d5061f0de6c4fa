package hostlog

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"hash"
	"io"
	"strings"

	"github.com/keycustodian/keycustodian/node/internal/operr"
)

// A host program that embeds nodes (its custodians) includes their state in its own snapshots. That part of
// a snapshot is called a section. It consists of:
//
//   - sectionMagic;
//   - a stream with the state, as package fsm encodes it;
//   - a stream with the missed entries, which are committed but which the writer's build could not
//     apply or had only staged, each preceded by its index (8 bytes) and its length (4 bytes);
//   - the SHA-256 of all the above.
//
// A stream is divided into pieces of at most pieceSize bytes, each preceded by its length (4 bytes),
// and ends with a length of 0. A reader therefore never consumes data that the host wrote after the
// section. Integers are big-endian.

// sectionMagic marks the start of a section. Its last byte is the format version.
const sectionMagic = "KCHOST\x00\x01"

// These sizes are in bytes.
const (
	pieceSize       = 64 << 10
	indexSize       = 8
	lengthSize      = 4
	entryHeaderSize = indexSize + lengthSize
)

// ErrNoSection indicates that the host's snapshot contains other data where a section was expected.
var ErrNoSection = errors.New("the host's snapshot has no keycustodian section at this position. " +
	"If it was written with one, the program's decoder has probably read ahead: after a json.Decoder, " +
	"pass io.MultiReader(decoder.Buffered(), r) to Replica.Restore; after a bufio.Reader, pass that reader")

// errSectionDamaged indicates that a section is truncated or corrupt.
var errSectionDamaged = errors.New("the keycustodian section of the host's snapshot is damaged")

// errSectionAbsent indicates that the host's snapshot ends where a section was expected.
var errSectionAbsent = errors.New("the host's snapshot ends before the keycustodian section")

// A section holds the contents of a [Replica], the host's copy of the custodians' state, until the host writes them
// to its snapshot.
type section struct {
	state  io.WriterTo // writes nothing if the replica had too many missed entries and discarded them
	missed []missedEntry
}

// An encodedState is a state that has already been encoded, possibly by a newer build.
type encodedState []byte

// WriteTo implements io.WriterTo. Unlike a bytes.Reader, it writes the same bytes each time.
func (b encodedState) WriteTo(w io.Writer) (int64, error) {
	n, err := w.Write(b)
	return int64(n), err
}

// WriteTo implements io.WriterTo.
func (s *section) WriteTo(w io.Writer) (int64, error) {
	out := &checksumWriter{w: w, sum: sha256.New()}
	if err := s.write(out); err != nil {
		return out.n, operr.Wrap(err, "write the replica's snapshot")
	}
	if _, err := out.Write(out.sum.Sum(nil)); err != nil {
		return out.n, operr.Wrap(err, "write the replica's snapshot")
	}
	return out.n, nil
}

// write writes everything that precedes the checksum.
func (s *section) write(w io.Writer) error {
	if _, err := io.WriteString(w, sectionMagic); err != nil {
		return err
	}
	err := writeStream(w, func(stream io.Writer) error {
		_, err := s.state.WriteTo(stream)
		return err
	})
	if err != nil {
		return err
	}
	return writeStream(w, func(stream io.Writer) error {
		for _, m := range s.missed {
			head := binary.BigEndian.AppendUint64(nil, m.index)
			head = binary.BigEndian.AppendUint32(head, uint32(len(m.entry)))
			if _, err := stream.Write(append(head, m.entry...)); err != nil {
				return err
			}
		}
		return nil
	})
}

// readSection reads a section, and nothing after it.
func readSection(r io.Reader) (state []byte, missed []missedEntry, err error) {
	var stateStream, entryStream bytes.Buffer
	if err := copySection(&stateStream, &entryStream, r); err != nil {
		return nil, nil, err
	}
	missed, err = parseEntries(entryStream.Bytes())
	return stateStream.Bytes(), missed, err
}

// parseEntries decodes the stream with the missed entries.
func parseEntries(entries []byte) (missed []missedEntry, _ error) {
	for len(entries) > 0 {
		if len(entries) < entryHeaderSize {
			return nil, fmt.Errorf("%w: truncated log entry", errSectionDamaged)
		}
		index := binary.BigEndian.Uint64(entries)
		length := binary.BigEndian.Uint32(entries[indexSize:])
		entries = entries[entryHeaderSize:]
		if uint64(len(entries)) < uint64(length) {
			return nil, fmt.Errorf("%w: truncated log entry", errSectionDamaged)
		}
		missed = append(missed, missedEntry{index, entries[:length]})
		entries = entries[length:]
	}
	return missed, nil
}

// copySection copies the two streams of a section from r, and verifies the checksum. It reads nothing after that.
func copySection(state, entries io.Writer, r io.Reader) error {
	sum := sha256.New()
	in := io.TeeReader(r, sum)
	if err := readMagic(in); err != nil {
		return err
	}
	for _, stream := range []io.Writer{state, entries} {
		if _, err := io.Copy(stream, &pieceReader{r: in}); err != nil {
			return err
		}
	}
	want, have := sum.Sum(nil), make([]byte, sha256.Size)
	if _, err := io.ReadFull(r, have); err != nil {
		return wrapReadError(err)
	}
	if !bytes.Equal(have, want) {
		return fmt.Errorf("%w: checksum mismatch", errSectionDamaged)
	}
	return nil
}

// readMagic reads and validates sectionMagic. Its errors do not quote unexpected bytes, because those
// are the host's own data.
func readMagic(r io.Reader) error {
	magic := make([]byte, len(sectionMagic))
	n, err := io.ReadFull(r, magic)
	const versionOffset = len(sectionMagic) - 1
	switch {
	case err == io.EOF: // not a single byte was read
		return errSectionAbsent
	case err != nil && !errors.Is(err, io.ErrUnexpectedEOF): // an I/O error
		return wrapReadError(err)
	case err != nil && strings.HasPrefix(sectionMagic, string(magic[:n])): // truncated within the magic
		return wrapReadError(err)
	case string(magic) == sectionMagic:
		return nil
	case string(magic[:versionOffset]) == sectionMagic[:versionOffset]:
		return fmt.Errorf("the keycustodian section of the host's snapshot has format %d, "+
			"but this build reads only format %d: start the build that wrote it",
			magic[versionOffset], sectionMagic[versionOffset])
	}
	return ErrNoSection
}

// wrapReadError returns the error for a section that cannot be read to its end.
func wrapReadError(err error) error {
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return fmt.Errorf("%w: unexpected end of data", errSectionDamaged)
	}
	return fmt.Errorf("cannot read the keycustodian section of the host's snapshot: %w", err)
}

// writeStream writes the output of write to w as a sequence of pieces, followed by a length of 0.
func writeStream(w io.Writer, write func(io.Writer) error) error {
	stream := bufio.NewWriterSize(pieceWriter{w}, pieceSize)
	if err := write(stream); err != nil {
		return err
	}
	if err := stream.Flush(); err != nil {
		return err
	}
	_, err := w.Write(make([]byte, lengthSize))
	return err
}

// A pieceWriter divides its input into length-prefixed pieces.
type pieceWriter struct{ w io.Writer }

// Write implements io.Writer.
func (p pieceWriter) Write(content []byte) (int, error) {
	written := 0
	for rest := content; len(rest) > 0; {
		piece := rest[:min(len(rest), pieceSize)]
		rest = rest[len(piece):]
		if err := binary.Write(p.w, binary.BigEndian, uint32(len(piece))); err != nil {
			return written, err
		}
		n, err := p.w.Write(piece)
		written += n
		if err != nil {
			return written, err
		}
	}
	return written, nil
}

// A pieceReader reads a stream that was written in pieces, and nothing after it.
type pieceReader struct {
	r     io.Reader
	left  uint32 // unread bytes of the current piece
	atEnd bool
}

// Read implements io.Reader.
func (p *pieceReader) Read(buf []byte) (int, error) {
	if p.left == 0 && !p.atEnd {
		if err := binary.Read(p.r, binary.BigEndian, &p.left); err != nil {
			return 0, wrapReadError(err)
		}
		p.atEnd = p.left == 0
	}
	if p.atEnd {
		return 0, io.EOF
	} else if p.left > pieceSize {
		return 0, fmt.Errorf("%w: a chunk of %d bytes exceeds the size limit", errSectionDamaged, p.left)
	}
	n, err := io.ReadFull(p.r, buf[:min(len(buf), int(p.left))])
	p.left -= uint32(n)
	if err != nil {
		return n, wrapReadError(err)
	}
	return n, nil
}

// A checksumWriter hashes and counts the bytes that it writes to w.
type checksumWriter struct {
	w   io.Writer
	sum hash.Hash
	n   int64
}

// Write implements io.Writer.
func (c *checksumWriter) Write(p []byte) (int, error) {
	n, err := c.w.Write(p)
	c.sum.Write(p[:n])
	c.n += int64(n)
	return n, err
}
