// Package userfile reads files that a user has named. Programs outside this module cannot import it.
package userfile

import (
	"context"
	"io/fs"
	"os"
	"strings"
	"syscall"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// Read reads a file that a user has named. The file may be a pipe, as from <(...), and
// reading a pipe into which nobody writes waits for ever: so the read ends with the context.
func Read[T any](ctx context.Context, path string, read func(*os.File) (T, error)) (T, error) {
	return Await(ctx, path, func() (none T, err error) {
		file, err := os.Open(path)
		if err != nil && strings.Contains(path, "\n") { // the content of a file, in place of its name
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

// Await calls read, and returns early with an error that names the file if ctx ends.
func Await[T any](ctx context.Context, name string, read func() (T, error)) (T, error) {
	value, err := secret.Await(ctx, read)
	if err != nil && err == ctx.Err() {
		err = &fs.PathError{Op: "read", Path: name, Err: err}
	}
	return value, err
}
