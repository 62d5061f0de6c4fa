package soft

import (
	"bufio"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"

	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
)

// ioBufferSize is the buffer size for reading or writing a whole device file.
const ioBufferSize = 256 << 10

// media is the storage backend of a [log], the sequence of encrypted records in which a software device stores its
// state. It is a file or a buffer in memory.
type media interface {
	io.ReaderAt
	io.WriterAt
	size() (int64, error)
	truncate(size int64) error
	// sync makes all previous writes and replacements durable.
	sync() error
	// replace atomically replaces the content with the output of write. The replacement is durable
	// after the next sync.
	replace(write func(w io.Writer) error) error
	close() error
}

// disk implements media with a file, for which it holds an exclusive lock.
type disk struct {
	path string
	lock io.Closer

	mu           sync.Mutex
	file         *os.File
	needsDirSync bool // the rename that installed file may not be durable yet

	// hasGap is set if a write has extended file after somebody else truncated it. The file's size then looks right.
	hasGap atomic.Bool
}

// openDisk locks and opens the file at path. If the file is missing, exists is false, and the caller must
// create the file with [disk.replace].
func openDisk(path string) (d *disk, exists bool, err error) {
	// Resolve symbolic links, so that the lock and the directory sync apply to the real file.
	if target, err := filepath.EvalSymlinks(path); err == nil {
		path = target
	}
	guard, err := lock(path)
	if err != nil {
		return nil, false, err
	}
	// The previous process may have died between a rename and the directory sync.
	d = &disk{path: path, lock: guard, needsDirSync: true}

	// Remove the temporary file that an interrupted replace may have left behind.
	if err := os.Remove(path + ".new"); err != nil && !errors.Is(err, fs.ErrNotExist) {
		guard.Close()
		return nil, false, err
	}
	d.file, err = os.OpenFile(path, os.O_RDWR, 0)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		guard.Close()
		return nil, false, err
	}
	return d, err == nil, nil
}

func (d *disk) currentFile() *os.File {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.file
}

func (d *disk) ReadAt(p []byte, offset int64) (int, error) { return d.currentFile().ReadAt(p, offset) }

func (d *disk) WriteAt(p []byte, offset int64) (int, error) {
	if size, err := d.size(); err == nil && size < offset {
		d.hasGap.Store(true)
	}
	preallocate(d.currentFile(), offset)
	return d.currentFile().WriteAt(p, offset)
}

func (d *disk) truncate(size int64) error { return d.currentFile().Truncate(size) }

func (d *disk) size() (int64, error) {
	info, err := d.currentFile().Stat()
	if err != nil {
		return 0, err
	}
	return info.Size(), nil
}

func (d *disk) sync() error {
	d.mu.Lock()
	file, needsDirSync := d.file, d.needsDirSync
	d.mu.Unlock()
	if err := file.Sync(); err != nil {
		return err
	}
	if !needsDirSync {
		return nil
	}
	if err := atomicfile.SyncDir(filepath.Dir(d.path)); err != nil {
		return err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	// If replace has installed another file in the meantime, the flag stays set: that rename may not be durable yet.
	if d.file == file {
		d.needsDirSync = false
	}
	return nil
}

func (d *disk) replace(write func(w io.Writer) error) error {
	temp, err := atomicfile.Create(d.path, atomicfile.Options{Mode: 0o600, TempName: filepath.Base(d.path) + ".new"})
	if err != nil {
		return err
	}
	defer temp.Discard()
	// Commit closes temp, so open a second descriptor, which becomes d.file.
	file, err := os.OpenFile(temp.Name(), os.O_RDWR, 0)
	if err != nil {
		return err
	}
	buffered := bufio.NewWriterSize(temp, ioBufferSize)
	ownerErr := preserveOwner(file, d.path)
	writeErr := write(buffered)
	flushErr := buffered.Flush()
	if err := errors.Join(ownerErr, writeErr, flushErr); err != nil {
		file.Close()
		return err
	}
	if err := temp.Commit(); err != nil {
		file.Close()
		return err
	}

	d.mu.Lock()
	old := d.file
	d.file, d.needsDirSync = file, true
	d.mu.Unlock()
	d.hasGap.Store(false)
	if old != nil {
		old.Close()
	}
	return nil
}

func (d *disk) close() error {
	var err error
	if file := d.currentFile(); file != nil {
		err = file.Close()
	}
	unlockErr := d.lock.Close()
	return errors.Join(err, unlockErr)
}

// memory implements media with a byte slice.
type memory struct {
	mu   sync.RWMutex
	data []byte
}

func (m *memory) ReadAt(p []byte, offset int64) (int, error) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if offset >= int64(len(m.data)) {
		return 0, io.EOF
	}
	n := copy(p, m.data[offset:])
	if n < len(p) {
		return n, io.EOF
	}
	return n, nil
}

// WriteAt writes p at offset, which must not be beyond the end of the data. A log leaves no gaps.
func (m *memory) WriteAt(p []byte, offset int64) (int, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	n := copy(m.data[offset:], p)
	m.data = append(m.data, p[n:]...)
	return len(p), nil
}

func (m *memory) size() (int64, error) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return int64(len(m.data)), nil
}

func (m *memory) truncate(size int64) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.data = m.data[:size]
	return nil
}

func (m *memory) sync() error { return nil }

func (m *memory) replace(write func(w io.Writer) error) error {
	var content appender
	if err := write(&content); err != nil {
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.data = content
	return nil
}

func (m *memory) close() error { return nil }

type appender []byte

func (a *appender) Write(p []byte) (int, error) {
	*a = append(*a, p...)
	return len(p), nil
}
