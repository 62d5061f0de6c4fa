// Package atomicfile replaces files so that they keep their symbolic link, owner, mode and (on Linux) ACL, and a crash
// leaves either the old content or the new one. It never overwrites a regular file in place: if a temporary file cannot
// be renamed over it, the error is a [BlockedError]. Programs outside this module cannot import it.
//
// Start with [Write], or use [Create] to write the content in several steps.
package atomicfile

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
)

// Write replaces or creates a file, atomically and durably. mode is [Options.Mode].
func Write(path string, content []byte, mode fs.FileMode) error {
	f, err := Create(path, Options{Mode: mode})
	if err != nil {
		return fmt.Errorf("write %s: %w", path, err)
	}
	defer f.Discard()
	if _, err := f.Write(content); err != nil {
		return fmt.Errorf("write %s: %w", path, err)
	}
	if err := f.Commit(); err != nil {
		return fmt.Errorf("write %s: %w", path, err)
	}
	return SyncDir(filepath.Dir(f.target))
}

// WriteOutput is like [Write], but appends the content if path is a stream, such as a pipe. See [IsStream].
func WriteOutput(path string, content []byte, mode fs.FileMode) error {
	if !IsStream(path) {
		return Write(path, content, mode)
	}
	for _, std := range []*os.File{os.Stdout, os.Stderr} { // reopening these would create a second file offset
		pathInfo, _ := os.Stat(path)
		if info, err := std.Stat(); err == nil && os.SameFile(info, pathInfo) {
			_, err = std.Write(content)
			return err
		}
	}
	target, err := Resolve(path)
	if err != nil {
		return err
	}
	stream, err := os.OpenFile(target, os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		return err
	}
	_, err = stream.Write(content)
	return errors.Join(err, stream.Close())
}

// Append durably adds content to the end of the file at path, and creates the file with mode 0600 if necessary.
// It is not atomic: after an error or a crash, the file may contain part of the content.
func Append(path string, content []byte) error {
	_, err := os.Stat(path)
	isNew := errors.Is(err, fs.ErrNotExist)
	file, err := openFile(path, os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o600)
	if err != nil {
		return fmt.Errorf("append: %w", err)
	}
	defer file.Close()
	if _, err := file.Write(content); err != nil {
		return fmt.Errorf("append: %w", err)
	}
	if err := file.Sync(); err != nil {
		return fmt.Errorf("append: %w", err)
	}
	if isNew {
		return SyncDir(filepath.Dir(path))
	}
	return nil
}

// SyncDir makes the renames, creations and removals in a directory durable.
func SyncDir(dir string) error {
	handle, err := os.Open(dir)
	if err != nil {
		return fmt.Errorf("sync directory: %w", err)
	}
	defer handle.Close()
	if err := handle.Sync(); err != nil {
		return fmt.Errorf("sync directory %s: %w", dir, err)
	}
	return nil
}
