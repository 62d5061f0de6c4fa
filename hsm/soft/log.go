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

// The layout of a device file; hsm/soft/DESIGN.md, "Software device file".
const (
	magic           = "KCSOFT\x00\x01" // the last two bytes are the format, 1
	headerSize      = len(magic) + 16  // magic, file ID
	frameHeaderSize = 8 + 4            // record number, length of the sealed part
	purpose         = "soft device"    // what the seal secret is used for
)

// location is where a record lies.
type location struct {
	offset int64 // of its frame
	number uint64
	length int32 // of the sealed part
}

func (p location) end() int64 { return p.offset + frameHeaderSize + int64(p.length) }

// log is an append-only sequence of sealed records. Each record is bound to the file's header
// and to its own number, so it opens only in its own file and at its own place in the order.
//
// Every record also has a mark: how much of the file was known to be durable when the record
// was written. By the marks, open tells a torn tail, which was never acknowledged, from damage.
type log struct {
	box   *secret.Box
	media media

	mu             sync.Mutex
	header         [headerSize]byte
	next           uint64 // number of the next record
	end            int64  // the offset at which it will be written
	mark           int64  // durable up to here
	fileGeneration uint64 // counts replacements of the file
	changes        uint64 // counts records written by this process
	durable        uint64 // how many of changes are durable
	runningSync    *syncCall
	syncFailed     bool // a sync failed: what reached the disk is unknown
}

// syncCall is one sync that several callers wait for.
type syncCall struct {
	done chan struct{}
	goal uint64
	err  error
}

// errSyncFailed asks for a rewrite. After a failed sync the system may have dropped pages,
// and another sync may still report success.
var errSyncFailed = errors.New("an earlier sync failed")

func (l *log) associatedData(number uint64) []byte {
	return binary.BigEndian.AppendUint64(l.header[:], number)
}

// appendFrame appends the record to buffer in the form that it has in the file.
func (l *log) appendFrame(buffer []byte, number uint64, mark int64, record []byte) []byte {
	plain := make([]byte, 8, 8+len(record))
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
	framed := l.appendFrame(nil, l.next, l.mark, record)
	at := location{offset: l.end, number: l.next, length: int32(len(framed) - frameHeaderSize)}
	if _, err := l.media.WriteAt(framed, l.end); err != nil {
		// If this fails too, the next record overwrites the rest, or open cuts it off.
		l.media.truncate(l.end)
		return location{}, err
	}
	l.next++
	l.changes++
	l.end = at.end()
	return at, nil
}

// read returns the record at a place. The caller wipes it.
func (l *log) read(at location) ([]byte, error) {
	sealed := make([]byte, at.length)
	if _, err := l.media.ReadAt(sealed, at.offset+frameHeaderSize); err != nil {
		return nil, err
	}
	plain, err := l.box.Open(sealed, l.associatedData(at.number))
	if err != nil {
		return nil, err
	}
	if len(plain) < 8 {
		return nil, errRecord
	}
	return plain[8:], nil
}

// sync returns once every earlier record is durable. Callers that come while a sync runs
// share the next one.
func (l *log) sync(ctx context.Context) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	goal := l.changes
	for l.durable < goal {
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
		if ctx.Err() != nil && l.durable < goal {
			return ctx.Err()
		}
	}
	return nil
}

// runSyncLocked runs one sync. It releases the lock while the disk works.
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
		// The file was replaced and closed during the sync. The next round syncs the new
		// file, which has every record.
	case call.err != nil:
		l.syncFailed = true
	default:
		l.durable = max(l.durable, call.goal)
		if l.fileGeneration == generation {
			l.mark = end
		}
	}
	close(call.done)
}

// rewrite replaces the file by a new one that holds only these records, sealed in box,
// and returns their places. The new file is durable after the next sync.
func (l *log) rewrite(box *secret.Box, records int, record func(i int) ([]byte, error)) ([]location, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	fresh := &log{box: box}
	copy(fresh.header[:], magic)
	rand.Read(fresh.header[len(magic):])
	fresh.end = int64(headerSize)
	locations := make([]location, 0, records)
	err := l.media.replace(func(w io.Writer) error {
		if _, err := w.Write(fresh.header[:]); err != nil {
			return err
		}
		var buffer []byte
		for i := range records + 1 {
			plain, mark := []byte{kindMark}, fresh.end // the last record is a mark
			if i < records {
				var err error
				if plain, err = record(i); err != nil {
					return err
				}
				mark = 0
			}
			buffer = fresh.appendFrame(buffer[:0], fresh.next, mark, plain)
			secret.Wipe(plain)
			if _, err := w.Write(buffer); err != nil {
				return err
			}
			at := location{offset: fresh.end, number: fresh.next, length: int32(len(buffer) - frameHeaderSize)}
			if i < records {
				locations = append(locations, at)
			}
			fresh.end, fresh.next = at.end(), fresh.next+1
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	l.box, l.header, l.next, l.end, l.mark = box, fresh.header, fresh.next, fresh.end, fresh.end
	l.fileGeneration++
	l.changes++ // the replacement itself
	l.syncFailed = false
	return locations, nil
}

// isSealedWith reports whether box opens the first record, which every file has.
func (l *log) isSealedWith(box *secret.Box) (bool, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	var frame [frameHeaderSize]byte
	if _, err := l.media.ReadAt(frame[:], int64(headerSize)); err != nil {
		return false, err
	}
	length := binary.BigEndian.Uint32(frame[8:])
	if length > maxSealed {
		return false, errRecord
	}
	sealed := make([]byte, length)
	if _, err := l.media.ReadAt(sealed, int64(headerSize)+frameHeaderSize); err != nil {
		return false, err
	}
	plain, err := box.Open(sealed, l.associatedData(0))
	secret.Wipe(plain)
	return err == nil, nil
}

// close makes all records durable, adds a mark that says so, and closes the file.
func (l *log) close() error {
	err := l.sync(context.Background())
	if err == nil && l.changes > 0 {
		if _, err = l.append([]byte{kindMark}); err == nil {
			err = l.sync(context.Background())
		}
	}
	return errors.Join(err, l.media.close())
}

// needsRewrite reports whether a sync failed since the file was last rewritten.
func (l *log) needsRewrite() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.syncFailed
}

// size is the length of the file in bytes.
func (l *log) size() int64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.end
}
