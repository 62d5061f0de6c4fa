package userfile

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
)

// IsDir reports whether path is a directory, or a symbolic link to one.
func IsDir(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.IsDir()
}

// ReadDir returns the results of parse for the regular files in dir, ordered by name. It follows symbolic links, and
// skips hidden files, which may still be being written.
//
// Files are recognised by their content, so parse is called regardless of their names. The directory may contain
// unrelated files, so a failure to read or parse a file is returned in unreadable only if:
//
//   - the name ends in extension, as in "a.backup"; or
//   - the name contains extension, as in "a.backup.gz", and parse returned the error of [CheckUncompressed].
func ReadDir[T any](dir, extension string, parse func(*os.File) (T, error)) (found []T, unreadable []error) {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, []error{err}
	}
	for _, entry := range entries {
		path := filepath.Join(dir, entry.Name())
		if info, err := os.Stat(path); entry.Name()[0] == '.' || (err == nil && !info.Mode().IsRegular()) {
			continue
		}
		value, err := Read(context.Background(), path, parse)
		switch compressed := errors.Is(err, errCompressed); {
		case err == nil:
			found = append(found, value)
		case errors.Is(err, os.ErrNotExist) && entry.Type().IsRegular():
			// The file was deleted after the directory was listed, which is not an error.
		case filepath.Ext(path) == extension, compressed && strings.Contains(entry.Name(), extension):
			unreadable = append(unreadable, err)
		}
	}
	return found, unreadable
}
