package atomicfile

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
)

// BlockedError explains why a temporary file cannot be created in a file's directory, or renamed over the file. The
// system's error alone is misleading, because the file itself is often writable. It is returned inside an
// [fs.PathError].
type BlockedError struct {
	Cause string // such as "the directory /etc is not writable"
	Hint  string // what the user can do about it
	Err   error  // the system's error number
}

func (e *BlockedError) Error() string { return e.Err.Error() + ": " + e.Cause }
func (e *BlockedError) Unwrap() error { return e.Err }

// explainCreate adds the cause to an error from creating the temporary file for path, which resolves to target.
func explainCreate(path, target string, err error) error {
	dir, _ := filepath.Abs(filepath.Dir(target))
	switch {
	case errors.Is(err, syscall.EROFS):
		return newBlockedError(path, target, err, "the directory "+dir+" is on a read-only file system",
			"use a file on a writable file system")
	case errors.Is(err, fs.ErrPermission):
		return newBlockedError(path, target, err,
			"the directory "+dir+" is not writable, and a temporary file is needed there",
			"use a file in a directory that you can write to")
	}
	return err
}

// explainRename adds the cause to an error from renaming the temporary file over target. It returns nil if err is nil.
func explainRename(path, target string, err error) error {
	if errors.Is(err, syscall.EBUSY) {
		return newBlockedError(path, target, err, "the file is a mount point, which cannot be replaced by renaming",
			"mount the file's directory instead of the file, or use another file")
	}
	if !errors.Is(err, syscall.EPERM) {
		return err
	}
	if dir, statErr := os.Stat(filepath.Dir(target)); statErr == nil && dir.Mode()&fs.ModeSticky != 0 {
		return newBlockedError(path, target, err,
			"the file is in a sticky directory, where only its owner can replace it",
			"run the command as the file's owner, or use another file")
	}
	return newBlockedError(path, target, err,
		"the file cannot be replaced by renaming, and may be immutable or append-only",
		"check its attributes with lsattr, or use another file")
}

func newBlockedError(path, target string, err error, cause, hint string) error {
	if info, statErr := os.Lstat(path); statErr == nil && info.Mode()&fs.ModeSymlink != 0 {
		cause = fmt.Sprintf("it is a symbolic link to %s, and %s", target, cause)
	}
	return &fs.PathError{Op: "replace", Path: path, Err: &BlockedError{cause, hint, errors.Unwrap(err)}}
}
