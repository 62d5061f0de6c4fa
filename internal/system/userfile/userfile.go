// Package userfile reads files and directories whose paths a user has supplied. Start with [Read]. Programs outside
// this module cannot import it.
package userfile

import (
	"context"
	"io/fs"
	"os"
	"strings"
	"syscall"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// Read opens the file at path, passes it to read, and closes it. The file may be a pipe, as created by the shell's
// <(...). Reading a pipe can block indefinitely, so Read returns early if ctx is done.
func Read[T any](ctx context.Context, path string, read func(*os.File) (T, error)) (T, error) {
	return Await(ctx, path, func() (none T, err error) {
		file, err := os.Open(path)
		if err != nil && strings.Contains(path, "\n") {
			// The user probably passed the file's content, which may be secret, instead of its path.
			return none, secret.RedactPathError(err, secret.RedactPath)
		}
		if err != nil {
			return none, err
		}
		defer file.Close()
		if info, err := file.Stat(); err == nil && info.IsDir() {
			return none, &fs.PathError{Op: "read", Path: path, Err: syscall.EISDIR}
		}
		return read(file)
	})
}

// IsDir reports whether path is a directory, or a symbolic link to one.
func IsDir(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.IsDir()
}

// Await calls read and returns its result. If ctx is done first, Await returns the context's error in a
// [*fs.PathError] for name. A call to read that has already started continues in the background.
func Await[T any](ctx context.Context, name string, read func() (T, error)) (T, error) {
	value, err := secret.Await(ctx, read)
	if err != nil && err == ctx.Err() {
		err = &fs.PathError{Op: "read", Path: name, Err: err}
	}
	return value, err
}
