// Package datadir keeps a node's own small files, in memory or in a data folder that only one
// process uses at a time. Each change is durable when the call returns. Large files leave space on
// the disk for the small ones.
package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
)

// Files are a node's own small files, under names like "pins" or "shares/3-1". Every change is
// durable when the call returns: the file and its folder are synced.
type Files interface {
	// Read returns the whole file, or an error that is fs.ErrNotExist.
	Read(name string) ([]byte, error)
	// Write replaces the file atomically.
	Write(name string, content []byte) error
	// Append adds to the end of the file, and creates a missing one. After an error or a crash,
	// part of content may be in the file.
	Append(name string, content []byte) error
	// Remove deletes the file; a missing one is no error.
	Remove(name string) error
	// List returns the names of the files in one folder, sorted.
	List(folder string) ([]string, error)
}

// Dir is the path of a data folder.
type Dir string

// Open locks the data folder for this process, and creates it if it is missing. The returned
// function releases the lock.
func Open(dir string) (Dir, func(), error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return "", nil, fmt.Errorf("node: data folder: %w", err)
	}
	lock, err := os.OpenFile(filepath.Join(dir, "lock"), os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return "", nil, fmt.Errorf("node: data folder: %w", err)
	}
	if err := unix.Flock(int(lock.Fd()), unix.LOCK_EX|unix.LOCK_NB); err != nil {
		lock.Close()
		if errors.Is(err, unix.EWOULDBLOCK) {
			return "", nil, fmt.Errorf("node: data folder %s: %w", dir, ErrInUse)
		}
		return "", nil, fmt.Errorf("node: data folder %s: lock: %w", dir, err)
	}
	removeTempFiles(dir)
	return Dir(dir), func() {
		unix.Flock(int(lock.Fd()), unix.LOCK_UN) // a child process that is just starting has a copy of the file
		lock.Close()
	}, nil
}

// removeTempFiles removes the copies of writes that a crash interrupted. A copy that cannot be
// removed does no harm.
func removeTempFiles(dir string) {
	for _, pattern := range []string{".*.new", "*/.*.new"} {
		names, _ := filepath.Glob(filepath.Join(dir, pattern)) // fails only for bad patterns
		for _, name := range names {
			os.Remove(name)
		}
	}
}

func (d Dir) path(name string) string { return filepath.Join(string(d), filepath.FromSlash(name)) }

func (d Dir) Read(name string) ([]byte, error) { return os.ReadFile(d.path(name)) }

func (d Dir) Write(name string, content []byte) error {
	if err := d.ensureSubdir(name); err != nil {
		return err
	}
	return secret.WriteFile(d.path(name), content)
}

func (d Dir) Append(name string, content []byte) error {
	if err := d.ensureSubdir(name); err != nil {
		return err
	}
	return atomicfile.Append(d.path(name), content)
}

func (d Dir) Remove(name string) error {
	err := os.Remove(d.path(name))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	return atomicfile.SyncDir(filepath.Dir(d.path(name)))
}

func (d Dir) List(subdir string) ([]string, error) {
	entries, err := os.ReadDir(d.path(subdir))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	var names []string
	for _, entry := range entries {
		// What starts with a dot is the unfinished copy of an interrupted write.
		if entry.Type().IsRegular() && !strings.HasPrefix(entry.Name(), ".") {
			names = append(names, subdir+"/"+entry.Name())
		}
	}
	return names, nil
}

// ensureSubdir creates and syncs the folder of a name like "shares/3-1".
func (d Dir) ensureSubdir(name string) error {
	subdir, _, nested := strings.Cut(name, "/")
	if !nested {
		return nil
	}
	err := os.Mkdir(d.path(subdir), 0o700)
	if errors.Is(err, fs.ErrExist) {
		return nil
	}
	if err != nil {
		return err
	}
	return atomicfile.SyncDir(string(d))
}

// ErrInUse: another process has the data folder open.
var ErrInUse = errors.New("the data folder is in use by another process: stop it first")
