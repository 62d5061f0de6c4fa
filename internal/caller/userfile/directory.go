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
// Files are recognised by their content. The name matters only if a file cannot be read or parsed: the failure is
// returned in unreadable if the name ends in extension, or if the file is compressed and its name contains extension,
// as in "a.backup.gz".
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
