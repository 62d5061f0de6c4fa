package cli

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
)

// WalkLiveDir calls do with the path and the content of each regular file in a folder while a
// node writes to it. A node replaces a file by renaming a new one, so a listed file may be gone
// when it is opened. WalkLiveDir leaves such a file out.
func WalkLiveDir(dir fs.FS, visit func(path string, content []byte) error) error {
	return fs.WalkDir(dir, ".", func(path string, entry fs.DirEntry, err error) error {
		if err == nil && !entry.Type().IsRegular() {
			return nil
		}
		var content []byte
		if err == nil {
			content, err = fs.ReadFile(dir, path)
		}
		switch {
		case errors.Is(err, fs.ErrNotExist) && path != ".":
			return nil
		case err != nil:
			return err
		}
		return visit(path, content)
	})
}

// CopyLiveDir copies the files of a folder while a node writes to it, where os.CopyFS may fail.
func CopyLiveDir(to string, from fs.FS) error {
	return WalkLiveDir(from, func(path string, content []byte) error {
		target := filepath.Join(to, path)
		if err := os.MkdirAll(filepath.Dir(target), 0o700); err != nil {
			return err
		}
		return os.WriteFile(target, content, 0o600)
	})
}
