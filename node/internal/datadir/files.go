// Package datadir stores a node's small local files. Start with the [Files] interface, which [Dir] implements on
// disk and [Memory] in memory. [Open] locks a data directory, so that only one process uses it at a time.
//
// Writers of large files, such as snapshots, call [CheckSpace] so that disk space remains for the small files.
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

// Files stores a node's small files under names such as "pins" or "shares/3-1", with at most one level of
// subdirectories. On disk, a change is durable when the call succeeds: the file and its directory have been synced.
type Files interface {
	// Read returns the whole file. If the file is missing, the error matches fs.ErrNotExist.
	Read(name string) ([]byte, error)
	// Write creates or replaces the file atomically.
	Write(name string, content []byte) error
	// Append appends content to the file, creating it if necessary. After an error or a crash,
	// part of content may be in the file.
	Append(name string, content []byte) error
	// Remove deletes the file. It returns nil if the file does not exist.
	Remove(name string) error
	// List returns the sorted names of the files in a subdirectory, in the form that Read accepts.
	List(folder string) ([]string, error)
}

// Dir is the path of a data directory. It implements [Files].
type Dir string

// Open creates the data directory if necessary, locks it, and removes leftover temporary files. The returned
// function releases the lock. If the directory is already locked, the error wraps [ErrInUse].
func Open(dir string) (Dir, func(), error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return "", nil, fmt.Errorf("node: data directory: %w", err)
	}
	lock, err := os.OpenFile(filepath.Join(dir, "lock"), os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return "", nil, fmt.Errorf("node: data directory: %w", err)
	}
	if err := unix.Flock(int(lock.Fd()), unix.LOCK_EX|unix.LOCK_NB); err != nil {
		lock.Close()
		if errors.Is(err, unix.EWOULDBLOCK) {
			return "", nil, fmt.Errorf("node: data directory %s: %w", dir, ErrInUse)
		}
		return "", nil, fmt.Errorf("node: data directory %s: lock: %w", dir, err)
	}
	removeTempFiles(dir)
	return Dir(dir), func() {
		// Unlock explicitly, because a child process between fork and exec holds a copy of the descriptor.
		unix.Flock(int(lock.Fd()), unix.LOCK_UN)
		lock.Close()
	}, nil
}

// removeTempFiles removes the temporary files of writes that a crash interrupted. It ignores errors, because a
// leftover file is harmless.
func removeTempFiles(dir string) {
	for _, pattern := range []string{".*.new", "*/.*.new"} {
		names, _ := fs.Glob(os.DirFS(dir), pattern) // fails only for bad patterns
		for _, name := range names {
			os.Remove(filepath.Join(dir, name))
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
		// A name that starts with a dot belongs to the temporary file of an unfinished write.
		if entry.Type().IsRegular() && !strings.HasPrefix(entry.Name(), ".") {
			names = append(names, subdir+"/"+entry.Name())
		}
	}
	return names, nil
}

// ensureSubdir durably creates the subdirectory for a name such as "shares/3-1". It syncs the parent even if the
// subdirectory exists, because the call that created it may have failed or crashed before the sync.
func (d Dir) ensureSubdir(name string) error {
	subdir, _, nested := strings.Cut(name, "/")
	if !nested {
		return nil
	}
	err := os.Mkdir(d.path(subdir), 0o700)
	if err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	return atomicfile.SyncDir(string(d))
}

// ErrInUse means that another process or node has locked the data directory.
var ErrInUse = errors.New("already in use by another process")
