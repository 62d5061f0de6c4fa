package atomicfile

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
)

// ErrForeignLink is returned for a symbolic link that belongs to neither this user nor root. Following it would let
// the link's owner choose which file is overwritten.
var ErrForeignLink = errors.New(
	"refusing to follow a symbolic link that belongs to another user: specify its target instead")

const maxLinks = 40 // as in Linux

// Resolve returns the path of the file that a write to path would change or create. If path is a symbolic link, every
// link in the chain must belong to this user or to root. Links in the directory part of a path are not checked.
func Resolve(path string) (string, error) {
	for range maxLinks {
		dir, name := filepath.Split(path)
		if resolved, err := filepath.EvalSymlinks(dir); err == nil {
			path = filepath.Join(resolved, name)
		}
		info, err := os.Lstat(path)
		if err != nil || info.Mode()&fs.ModeSymlink == 0 || isDescriptor(path) {
			return path, nil
		}
		if hasUntrustedOwner(info) {
			return "", &fs.PathError{Op: "follow", Path: path, Err: ErrForeignLink}
		}
		if path, err = os.Readlink(path); err != nil {
			return "", err
		}
		if !filepath.IsAbs(path) {
			path = dir + path // Join would remove a ".." that follows a link
		}
	}
	return "", &fs.PathError{Op: "follow", Path: path, Err: syscall.ELOOP}
}

// IsStream reports whether path refers to something that must not be replaced: an existing file that is not regular,
// or an open file descriptor, such as a standard output that is redirected to a file.
func IsStream(path string) bool {
	target, _ := Resolve(path) // a write reports the error
	info, err := os.Stat(path)
	return isDescriptor(target) || (err == nil && !info.Mode().IsRegular())
}

func isDescriptor(resolved string) bool {
	dir := filepath.Dir(resolved)
	return dir == "/dev/fd" || (strings.HasPrefix(dir, "/proc/") && filepath.Base(dir) == "fd")
}

// hasUntrustedOwner reports whether a file belongs to neither this user nor root.
func hasUntrustedOwner(info fs.FileInfo) bool {
	user := OwnerOf(info).User
	return user != 0 && user != os.Geteuid()
}
