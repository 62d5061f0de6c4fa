package soft

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// corruptionError reports damage to the file that a crash cannot explain.
type corruptionError struct {
	offset int64
	cause  string
}

func (e *corruptionError) Error() string {
	return fmt.Sprintf(
		"the device file is damaged at byte %d (%s): wipe and replace this device; the cluster then restores its keys",
		e.offset, e.cause)
}

// errCannotUnseal is returned if the first record is missing or cannot be decrypted.
var errCannotUnseal = errors.New("cannot decrypt the device file: wrong seal secret, " +
	"or the beginning of the file is damaged. Check the seal secret first. " +
	"If it is correct, wipe and replace this device; the cluster then restores its keys")

// errNewerFormat is returned for a file that may be intact, and may hold the only copy of a key.
var errNewerFormat = errors.New("the device file appears to be from a newer version of this program: " +
	"run that version or a later one, and do not wipe the device")

// replay calls visit for each record in order, and prepares the log for appending. Each record is wiped
// when visit returns.
//
// A crash can leave a torn tail: unreadable records at the end of the file, which were never synced and so
// never acknowledged. replay truncates a torn tail, but reports any other unreadable record as an error.
// To distinguish the two, it uses the mark that starts each record's plaintext. The mark is the offset up
// to which the file was known to be durable when that record was written.
func (l *log) replay(visit func(at location, record []byte) error) error {
	size, err := l.media.size()
	if err != nil {
		return err
	}
	in := bufio.NewReaderSize(io.NewSectionReader(l.media, 0, size), ioBufferSize)
	_, err = io.ReadFull(in, l.header[:])
	found := string(l.header[:len(magic)])
	if strings.HasPrefix(found, magic[:len(magic)-2]) && found > magic { // the last two bytes are the version
		return errNewerFormat
	}
	if err != nil || found != magic {
		return &corruptionError{0, "not a software device file of this version"}
	}

	l.end = int64(headerSize)
	buffer := make([]byte, maxSealedSize)
	for l.end < size {
		at, plain, err := l.readNext(in, buffer)
		switch {
		case errors.Is(err, errTorn) && l.nextNumber == 0:
			return errCannotUnseal // a crash cannot tear the first record, because the file is created atomically
		case errors.Is(err, errTorn):
			return l.truncateTornTail(size)
		case err != nil:
			return err
		}
		err = visit(at, plain[markSize:])
		secret.Wipe(plain)
		if errors.Is(err, errNewerFormat) {
			return err
		}
		if err != nil {
			return &corruptionError{at.offset, err.Error()}
		}
		l.nextNumber, l.end = at.number+1, at.end()
	}
	if l.nextNumber == 0 {
		return errCannotUnseal
	}
	return l.syncReplayed()
}

// syncReplayed makes the replayed records durable and advances the mark. If the previous process was
// killed before it synced, the records may exist only in the page cache.
func (l *log) syncReplayed() error {
	if err := l.media.sync(); err != nil {
		return err
	}
	l.mark = l.end
	return nil
}

// errTorn reports a record that is incomplete, is out of sequence or cannot be decrypted.
// [log.truncateTornTail] decides whether a crash can explain it.
var errTorn = errors.New("record is incomplete")

// readNext reads the next frame, which consists of a sequence number, a length and an encrypted record.
// It decrypts the record into buffer. The returned plaintext starts with the mark.
func (l *log) readNext(in *bufio.Reader, buffer []byte) (location, []byte, error) {
	frame, err := in.Peek(frameHeaderSize)
	if err != nil {
		return location{}, nil, eofAsTorn(err)
	}
	number, length := binary.BigEndian.Uint64(frame), binary.BigEndian.Uint32(frame[frameNumberSize:])
	if number != l.nextNumber || length > maxSealedSize {
		return location{}, nil, errTorn
	}
	if frame, err = in.Peek(frameHeaderSize + int(length)); err != nil {
		return location{}, nil, eofAsTorn(err)
	}
	plain, err := l.box.OpenInto(buffer, frame[frameHeaderSize:], l.associatedData(number))
	in.Discard(len(frame))
	if err != nil || len(plain) < markSize {
		return location{}, nil, errTorn
	}
	return location{offset: l.end, number: number, length: int32(length)}, plain, nil
}

// eofAsTorn converts an end-of-file error to errTorn. It returns other errors unchanged, so that an I/O
// error does not cause the file to be truncated.
func eofAsTorn(err error) error {
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return errTorn
	}
	return err
}

// truncateTornTail truncates the file, whose length is size, at the first invalid record, which starts at
// l.end. If the mark of a later record shows that the invalid record was once durable, it returns a
// corruptionError instead.
func (l *log) truncateTornTail(size int64) error {
	tail := make([]byte, size-l.end)
	if _, err := l.media.ReadAt(tail, l.end); err != nil && !errors.Is(err, io.EOF) {
		return err
	}

	// The length of the invalid record cannot be trusted, so look for a later frame at every offset.
	for i := 1; i+frameHeaderSize < len(tail); i++ {
		number := binary.BigEndian.Uint64(tail[i:])
		length := int(binary.BigEndian.Uint32(tail[i+frameNumberSize:]))
		from := i + frameHeaderSize
		plausibleNumber := number >= l.nextNumber && number <= l.nextNumber+uint64(i) // i bytes hold at most i records
		if !plausibleNumber || length > maxSealedSize || length > len(tail)-from {
			continue
		}
		plain, err := l.box.Open(tail[from:from+length], l.associatedData(number))
		if err != nil || len(plain) < markSize {
			continue
		}
		mark := int64(binary.BigEndian.Uint64(plain))
		secret.Wipe(plain)
		if mark > l.end {
			return &corruptionError{l.end, "a record that was fully written to disk is no longer readable"}
		}
	}

	if err := l.media.truncate(l.end); err != nil {
		return err
	}
	return l.syncReplayed()
}
