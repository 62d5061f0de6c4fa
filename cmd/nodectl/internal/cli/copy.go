package cli

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
)

// WalkLiveDir calls visit with the path and content of each regular file under a directory that a running node may be
// modifying. A node replaces a file by renaming a temporary one, so a listed file may have disappeared by the time it
// is opened. WalkLiveDir skips such files.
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

// CopyLiveDir copies the regular files under a directory. Unlike [os.CopyFS], it tolerates files that disappear during
// the copy; see [WalkLiveDir].
func CopyLiveDir(to string, from fs.FS) error {
	return WalkLiveDir(from, func(path string, content []byte) error {
		target := filepath.Join(to, path)
		if err := os.MkdirAll(filepath.Dir(target), 0o700); err != nil {
			return err
		}
		return os.WriteFile(target, content, 0o600)
	})
}
