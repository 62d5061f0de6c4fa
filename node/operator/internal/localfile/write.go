// Package localfile writes and reads backups, escrow files and share files on the caller's machine. It signs nothing.
// Package operator documents the exported functions in full.
package localfile

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
)

// IsAbsent is also true for a path that cannot be looked at. The attempt to write it then says why.
func IsAbsent(path string) bool {
	_, err := os.Lstat(path)
	return err != nil
}

func CheckFolder(path string) error {
	info, err := os.Stat(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return hints.With("make the folder first, or name another", err)
	case err == nil && !info.IsDir():
		return &fs.PathError{Op: "write into", Path: path, Err: syscall.ENOTDIR}
	}
	return err
}

// MakeFolder creates a folder and its parents durably.
func MakeFolder(path string) error {
	if !IsAbsent(path) {
		return nil
	} else if err := MakeFolder(filepath.Dir(path)); err != nil {
		return err
	}
	return errors.Join(os.MkdirAll(path, 0o700), atomicfile.SyncFolder(filepath.Dir(path)))
}

// writeVerified durably writes a new file that only its owner can read, reads it back, and verifies it. After an
// error it removes the file.
func writeVerified(path string, content []byte, verify func(read []byte) error) error {
	if err := secret.WriteNew(path, content, 0o600); err != nil {
		return err
	}
	read, err := os.ReadFile(path)
	if err == nil {
		if err = verify(read); err == nil && bytes.Equal(read, content) {
			return nil
		}
		err = fmt.Errorf("%s does not read as it was written: %w", path, errors.Join(err, keyblob.ErrMalformed))
	}
	return errors.Join(err, os.Remove(path))
}
