package secret

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
)

// WriteFile replaces path with a file of mode 0600 with this content, durably and
// atomically. It writes and syncs a new file next to path, renames it, and syncs the folder.
// After an error or a crash, either the old file or the new one is there, and complete.
func WriteFile(path string, content []byte) error { return WriteFileMode(path, content, 0o600) }

// WriteFileMode is WriteFile with another mode, to which the umask applies.
func WriteFileMode(path string, content []byte, mode fs.FileMode) error {
	if err := writeFile(path, content, mode); err != nil {
		return fmt.Errorf("secret: write %s: %w", path, err)
	}
	return SyncFolder(filepath.Dir(path))
}

func writeFile(path string, content []byte, mode fs.FileMode) (err error) {
	beside := filepath.Join(filepath.Dir(path), "."+filepath.Base(path)+"."+rand.Text()+".new")
	file, err := openFile(beside, os.O_WRONLY|os.O_CREATE|os.O_EXCL, mode)
	if err != nil {
		return err
	}
	defer func() {
		if err != nil {
			file.Close()
			os.Remove(beside)
		}
	}()
	if _, err := file.Write(content); err != nil {
		return err
	}
	if err := file.Sync(); err != nil {
		return err
	}
	if err := file.Close(); err != nil {
		return err
	}
	return renameFile(beside, path)
}

// RemoveUnfinished removes, as far as it can, the files that WriteFile has left beside path when its
// process was killed. Nobody may be writing path meanwhile.
func RemoveUnfinished(path string) {
	entries, _ := os.ReadDir(filepath.Dir(path))
	for _, entry := range entries {
		if name := entry.Name(); strings.HasPrefix(name, "."+filepath.Base(path)+".") && strings.HasSuffix(name, ".new") {
			os.Remove(filepath.Join(filepath.Dir(path), name))
		}
	}
}

// AppendFile adds content to the end of the file at path. If there is no file, it
// creates one with mode 0600. The content is durable when the call returns. After an
// error or a crash, only a part of it may be there.
func AppendFile(path string, content []byte) error {
	_, err := os.Stat(path)
	isNew := errors.Is(err, fs.ErrNotExist)
	file, err := openFile(path, os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o600)
	if err != nil {
		return fmt.Errorf("secret: append: %w", err)
	}
	defer file.Close()
	if _, err := file.Write(content); err != nil {
		return fmt.Errorf("secret: append: %w", err)
	}
	if err := file.Sync(); err != nil {
		return fmt.Errorf("secret: append: %w", err)
	}
	if isNew {
		return SyncFolder(filepath.Dir(path))
	}
	return nil
}

// SyncFolder makes renames, creations and removals in a folder durable.
func SyncFolder(folder string) error {
	handle, err := os.Open(folder)
	if err != nil {
		return fmt.Errorf("secret: sync folder: %w", err)
	}
	defer handle.Close()
	if err := handle.Sync(); err != nil {
		return fmt.Errorf("secret: sync folder %s: %w", folder, err)
	}
	return nil
}

// WriteNew writes a new file, and fails if it exists. The file is on disk when WriteNew
// returns, since a stick may be pulled out next.
func WriteNew(path string, content []byte, mode os.FileMode) error {
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, mode)
	if err != nil {
		return err
	}
	_, err = file.Write(content)
	err = errors.Join(err, file.Sync(), file.Close())
	if err == nil {
		err = SyncFolder(filepath.Dir(path))
	}
	if err != nil {
		return errors.Join(err, os.Remove(path)) // made here, and incomplete
	}
	return nil
}
