package daemon

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"
)

// canMake returns an error unless this process can write in a folder, or make it.
func canMake(dir string) error {
	err := canWriteIn(dir)
	if _, absent := os.Lstat(dir); errors.Is(absent, fs.ErrNotExist) && filepath.Dir(dir) != dir { // a broken link is not absent
		return canMake(filepath.Dir(dir))
	}
	return err
}

func canWriteIn(dir string) error {
	info, err := os.Stat(dir)
	if err != nil {
		return err
	}
	if !info.IsDir() {
		return &fs.PathError{Op: "write in", Path: dir, Err: unix.ENOTDIR}
	}
	if err := access(dir, unix.W_OK|unix.X_OK); err != nil {
		return &fs.PathError{Op: "write in", Path: dir, Err: err}
	}
	return nil
}

// access returns an error unless this process has rights to a file, by its effective user and its
// capabilities.
func access(path string, rights uint32) error {
	return unix.Faccessat(unix.AT_FDCWD, path, rights, unix.AT_EACCESS)
}

// canCreate returns an error unless the node can create a file. It makes its data folder first.
func (c *checker) canCreate(path string) error {
	if dir := filepath.Dir(path); dir != filepath.Clean(c.cfg.Dir) {
		return canWriteIn(dir)
	}
	return nil
}

// canWrite returns an error unless the node can write a file, or create it.
func (c *checker) canWrite(path string) error {
	info, err := os.Stat(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return c.canCreate(path)
	case err != nil:
		return err
	case info.IsDir():
		return &fs.PathError{Op: "write", Path: path, Err: unix.EISDIR}
	}
	if err := access(path, unix.W_OK); err != nil {
		return &fs.PathError{Op: "write", Path: path, Err: err}
	}
	return nil
}
