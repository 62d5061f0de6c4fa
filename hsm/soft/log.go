package soft

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"io"
	"sync"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// A device file consists of a header followed by frames. A frame is a frame header and one sealed record.
// See hsm/soft/DESIGN.md, "Software device file".
const (
	magic           = "KCSOFT\x00\x01"    // the last two bytes are the format version
	headerSize      = len(magic) + 16     // the magic, then a random file ID
	frameNumberSize = 8                   // the record's sequence number, which starts the frame header
	frameHeaderSize = frameNumberSize + 4 // the sequence number, then the length of the sealed record
	markSize        = 8                   // the durability mark (see log) that starts the plaintext of each record
	sealPurpose     = "soft device"       // separates this use of the seal secret from others
)

// location is the position of a record in the file.
type location struct {
	offset int64  // file offset of the frame header
	number uint64 // sequence number, starting at 0
	length int32  // size of the sealed record, excluding the frame header
}

func (p location) end() int64 { return p.offset + frameHeaderSize + int64(p.length) }

// log is an append-only sequence of sealed (encrypted and authenticated) records. Each record is bound to
// the file header and to its sequence number, so it cannot be decrypted in another file or position.
//
// Each record also carries a mark: the offset up to which the file was known to be durable when the record
// was written. [log.replay] uses the marks to distinguish corruption from a torn tail, which consists of
// writes that a crash interrupted before they were acknowledged.
type log struct {
	box   *secret.Box
	media media

	mu             sync.Mutex
	header         [headerSize]byte
	nextNumber     uint64    // sequence number of the next record
	end            int64     // offset at which the next record will be written
	mark           int64     // offset up to which the file is known to be durable
	fileGeneration uint64    // incremented by each rewrite
	changes        uint64    // number of appends and rewrites since the log was opened
	durableChanges uint64    // number of those changes that are durable
	runningSync    *syncCall // nil unless a sync is in progress
	syncFailed     bool      // a sync of this file failed, so its content on disk is unknown
}

// syncCall is a sync in progress, for which several callers can wait.
type syncCall struct {
	done chan struct{}
	goal uint64 // value of log.changes when the sync started
	err  error
}

// errSyncFailed means that the file must be rewritten. After a failed sync the kernel may have dropped
// unwritten pages, and a second sync could still report success.
var errSyncFailed = errors.New("an earlier sync of the device file to disk failed, " +
	"so recent changes may not be saved: check the disk")

// associatedData returns the authenticated data that binds a record to this file and its sequence number.
func (l *log) associatedData(number uint64) []byte {
	return binary.BigEndian.AppendUint64(l.header[:], number)
}

// appendFrame seals mark and record together, and appends a frame header and the result to buffer.
func (l *log) appendFrame(buffer []byte, number uint64, mark int64, record []byte) []byte {
	plain := make([]byte, markSize, markSize+len(record))
	binary.BigEndian.PutUint64(plain, uint64(mark))
	plain = append(plain, record...)
	sealed := l.box.Seal(plain, l.associatedData(number))
	secret.Wipe(plain)
	buffer = binary.BigEndian.AppendUint64(buffer, number)
	buffer = binary.BigEndian.AppendUint32(buffer, uint32(len(sealed)))
	return append(buffer, sealed...)
}

// append writes a record. The record can be read at once, but is not durable yet. An
// error leaves the log unchanged.
func (l *log) append(record []byte) (location, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	framed := l.appendFrame(nil, l.nextNumber, l.mark, record)
	at := location{offset: l.end, number: l.nextNumber, length: int32(len(framed) - frameHeaderSize)}
	if _, err := l.media.WriteAt(framed, l.end); err != nil {
		// If truncation fails too, the next append overwrites the partial record, or replay removes it.
		l.media.truncate(l.end)
		return location{}, err
	}
	l.nextNumber++
	l.changes++
	l.end = at.end()
	return at, nil
}

// read decrypts the record at a location and returns it without its mark. The caller must wipe the result.
// read does not acquire l.mu, so the caller must exclude a concurrent rewrite: see Device.rewriteMu.
func (l *log) read(at location) ([]byte, error) {
	sealed := make([]byte, at.length)
	if _, err := l.media.ReadAt(sealed, at.offset+frameHeaderSize); err != nil {
		return nil, err
	}
	plain, err := l.box.Open(sealed, l.associatedData(at.number))
	if err != nil {
		return nil, err
	}
	if len(plain) < markSize {
		return nil, errMalformedRecord
	}
	return plain[markSize:], nil
}

// sync blocks until all previous changes are durable. Callers whose changes a running sync does not
// cover wait for it and then share the next one (group commit). The error is errSyncFailed or ctx.Err().
func (l *log) sync(ctx context.Context) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	goal := l.changes
	for l.durableChanges < goal {
		if l.syncFailed {
			return errSyncFailed
		}
		running := l.runningSync
		if running == nil {
			l.runSyncLocked()
			continue
		}
		l.mu.Unlock()
		select {
		case <-running.done:
		case <-ctx.Done():
		}
		l.mu.Lock()
		if ctx.Err() != nil && l.durableChanges < goal {
			return ctx.Err()
		}
	}
	return nil
}

// runSyncLocked syncs the file and records the outcome. The caller must hold l.mu, which is released
// during the I/O.
func (l *log) runSyncLocked() {
	call := &syncCall{done: make(chan struct{}), goal: l.changes}
	l.runningSync = call
	generation, end := l.fileGeneration, l.end
	l.mu.Unlock()
	call.err = l.media.sync()
	l.mu.Lock()

	l.runningSync = nil
	switch {
	case call.err != nil && l.fileGeneration != generation:
		// A rewrite replaced and closed the file during the sync. The caller's next iteration syncs
		// the new file, which includes every change.
	case call.err != nil:
		l.syncFailed = true
	default:
		l.durableChanges = max(l.durableChanges, call.goal)
		if l.fileGeneration == generation {
			l.mark = end
		}
	}
	close(call.done)
}

// rewrite atomically replaces the file with one that contains recordAt(0) to recordAt(count-1), sealed with
// box, and returns their locations. It wipes the slices that recordAt returns. The replacement is durable
// after the next sync.
func (l *log) rewrite(box *secret.Box, count int, recordAt func(i int) ([]byte, error)) ([]location, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	fresh := &log{box: box}
	copy(fresh.header[:], magic)
	rand.Read(fresh.header[len(magic):])
	fresh.end = int64(headerSize)
	locations := make([]location, 0, count+1) // includes the final kindMark record

	var buffer []byte
	writeAndWipe := func(w io.Writer, record []byte, mark int64) error {
		buffer = fresh.appendFrame(buffer[:0], fresh.nextNumber, mark, record)
		secret.Wipe(record)
		if _, err := w.Write(buffer); err != nil {
			return err
		}
		at := location{offset: fresh.end, number: fresh.nextNumber, length: int32(len(buffer) - frameHeaderSize)}
		locations = append(locations, at)
		fresh.end, fresh.nextNumber = at.end(), fresh.nextNumber+1
		return nil
	}
	err := l.media.replace(func(w io.Writer) error {
		if _, err := w.Write(fresh.header[:]); err != nil {
			return err
		}
		for i := range count {
			record, err := recordAt(i)
			if err != nil {
				return err
			}
			if err := writeAndWipe(w, record, fresh.mark); err != nil {
				return err
			}
		}
		// One extra record ends the file, with a mark that covers all the others. That mark is valid
		// because the content is synced before it replaces the old file.
		return writeAndWipe(w, []byte{kindMark}, fresh.end)
	})
	if err != nil {
		return nil, err
	}

	l.box, l.header, l.nextNumber, l.end, l.mark = box, fresh.header, fresh.nextNumber, fresh.end, fresh.end
	l.fileGeneration++
	l.changes++ // the rename still needs a sync
	l.syncFailed = false
	return locations[:count], nil
}

// isSealedWith reports whether box can decrypt the first record, which every file has.
func (l *log) isSealedWith(box *secret.Box) (bool, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	var frame [frameHeaderSize]byte
	if _, err := l.media.ReadAt(frame[:], int64(headerSize)); err != nil {
		return false, err
	}
	length := binary.BigEndian.Uint32(frame[frameNumberSize:])
	if length > maxSealedSize {
		return false, errMalformedRecord
	}
	sealed := make([]byte, length)
	if _, err := l.media.ReadAt(sealed, int64(headerSize)+frameHeaderSize); err != nil {
		return false, err
	}
	plain, err := box.Open(sealed, l.associatedData(0))
	secret.Wipe(plain)
	return err == nil, nil
}

// close syncs and closes the file. If the log has changed since it was opened, close also appends a
// kindMark record, so that replay cannot mistake corruption of the last records for a torn tail.
func (l *log) close() error {
	err := l.sync(context.Background())
	if err == nil && l.changes > 0 {
		if _, err = l.append([]byte{kindMark}); err == nil {
			err = l.sync(context.Background())
		}
	}
	closeErr := l.media.close()
	return errors.Join(err, closeErr)
}

// needsRewrite reports whether a sync failed since the file was last rewritten.
func (l *log) needsRewrite() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.syncFailed
}

// size returns the length of the file in bytes.
func (l *log) size() int64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.end
}
