package datadir

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"slices"
	"sync"
)

// headSize is how much of a file's content [Tracked] compares. The limit makes the cost independent of the file's size.
const headSize = 16 << 10

// Tracked is a [Dir] that records what this process last wrote to certain files, or first read from them, so that
// [Tracked.Check] can detect a change by anyone else. It compares content instead of inodes, so that an exact copy
// that is put back counts as intact.
type Tracked struct {
	Dir
	files map[string]*trackedFile // not modified after Track
}

type trackedFile struct {
	mu    sync.Mutex // held during each access, so that Check never sees a change that is not recorded yet
	known bool       // false if the file was removed, was never accessed, or its last change failed
	size  int64
	head  []byte // the first headSize bytes
}

func (f *trackedFile) set(content []byte) {
	f.known, f.size, f.head = true, 0, nil
	f.extend(content)
}

func (f *trackedFile) extend(content []byte) {
	f.size += int64(len(content))
	f.head = append(f.head, content[:min(len(content), headSize-len(f.head))]...)
}

// Track returns a Tracked that tracks the named files in dir.
func Track(dir Dir, names ...string) *Tracked {
	t := &Tracked{Dir: dir, files: map[string]*trackedFile{}}
	for _, name := range names {
		t.files[name] = &trackedFile{}
	}
	return t
}

// lock returns the locked record of a file. For a file that is not tracked, the record is a throwaway.
func (t *Tracked) lock(name string) *trackedFile {
	f, ok := t.files[name]
	if !ok {
		f = &trackedFile{}
	}
	f.mu.Lock()
	return f
}

func (t *Tracked) Read(name string) ([]byte, error) {
	f := t.lock(name)
	defer f.mu.Unlock()
	content, err := t.Dir.Read(name)
	if err == nil && !f.known {
		f.set(content)
	}
	return content, err
}

func (t *Tracked) Write(name string, content []byte) error {
	f := t.lock(name)
	defer f.mu.Unlock()
	err := t.Dir.Write(name, content)
	f.set(content)
	f.known = err == nil
	return err
}

func (t *Tracked) Append(name string, content []byte) error {
	f := t.lock(name)
	defer f.mu.Unlock()
	err := t.Dir.Append(name, content)
	f.extend(content)
	f.known = f.known && err == nil
	return err
}

func (t *Tracked) Remove(name string) error {
	f := t.lock(name)
	defer f.mu.Unlock()
	f.known = false
	return t.Dir.Remove(name)
}

// Check returns an error for each tracked file that is missing, unreadable or changed.
func (t *Tracked) Check() (errs []error) {
	for _, name := range slices.Sorted(maps.Keys(t.files)) {
		if err := t.checkFile(name); err != nil {
			errs = append(errs, err)
		}
	}
	return errs
}

func (t *Tracked) checkFile(name string) error {
	f := t.lock(name)
	defer f.mu.Unlock()
	if !f.known {
		return nil
	}
	info, head, err := Inspect(t.path(name), os.O_RDONLY)
	if err != nil {
		return err
	}
	if info.Size() != f.size || !bytes.Equal(head, f.head) {
		return fmt.Errorf("%s was truncated, changed or replaced", t.path(name))
	}
	return nil
}

// Inspect opens a regular file with the given flag, and returns its metadata and up to 16 KiB of its content.
// It changes nothing. Its errors name the file.
func Inspect(path string, flag int) (fs.FileInfo, []byte, error) {
	info, err := os.Stat(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, nil, fmt.Errorf("%s is missing", path)
	case err != nil:
		return nil, nil, err
	case !info.Mode().IsRegular(): // opening a pipe could block forever
		return nil, nil, fmt.Errorf("%s is not a regular file", path)
	}
	file, err := os.OpenFile(path, flag, 0)
	if err != nil {
		return nil, nil, err
	}
	defer file.Close()
	head, err := io.ReadAll(io.LimitReader(file, headSize))
	return info, head, err
}
