package daemon

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"
)

// checkDirCreatable returns an error unless this process can write to dir, or create it and any missing parents.
func checkDirCreatable(dir string) error {
	err := checkDirWritable(dir)
	// Use Lstat, because a dangling symbolic link prevents the directory from being created.
	if _, statErr := os.Lstat(dir); errors.Is(statErr, fs.ErrNotExist) && filepath.Dir(dir) != dir {
		return checkDirCreatable(filepath.Dir(dir))
	}
	return err
}

func checkDirWritable(dir string) error {
	info, err := os.Stat(dir)
	if err != nil {
		return err
	}
	if !info.IsDir() {
		return &fs.PathError{Op: "write in", Path: dir, Err: unix.ENOTDIR}
	}
	if err := checkAccess(dir, unix.W_OK|unix.X_OK); err != nil {
		return &fs.PathError{Op: "write in", Path: dir, Err: err}
	}
	return nil
}

// checkAccess returns an error unless this process's effective user and capabilities permit access to path.
// mode is a mask as for access(2).
func checkAccess(path string, mode uint32) error {
	return unix.Faccessat(unix.AT_FDCWD, path, mode, unix.AT_EACCESS)
}

// checkFileCreatable returns an error unless the node can create a file at path. A file directly in the data
// directory is accepted without a check, because the node creates that directory first.
func (c *checker) checkFileCreatable(path string) error {
	if dir := filepath.Dir(path); dir != filepath.Clean(c.cfg.Dir) {
		return checkDirWritable(dir)
	}
	return nil
}

// checkFileWritable returns an error unless the node can write a file, or create it.
func (c *checker) checkFileWritable(path string) error {
	info, err := os.Stat(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return c.checkFileCreatable(path)
	case err != nil:
		return err
	case info.IsDir():
		return &fs.PathError{Op: "write", Path: path, Err: unix.EISDIR}
	}
	if err := checkAccess(path, unix.W_OK); err != nil {
		return &fs.PathError{Op: "write", Path: path, Err: err}
	}
	return nil
}
