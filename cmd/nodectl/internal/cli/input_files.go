package cli

import (
	"context"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/userfile"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/node/client"
)

// SecretFileError sanitises an error from reading a secret file. If the file was not found, the user may have passed
// the secret itself instead of a path, so the path is filtered through redact. If that hides the path, the error names
// origin instead, which is the flag, environment variable or argument that supplied the path.
func SecretFileError(origin string, err error, redact func(path string) string) error {
	if _, isPathErr := err.(*fs.PathError); !isPathErr {
		return err
	}
	err = secret.RedactPathError(err, redact)
	if strings.Contains(err.Error(), secret.Redacted) {
		return fmt.Errorf("%s must be the path of a file: %w", origin, err)
	}
	return err
}

// ReadInputFunc calls read with the file at path, or with stdin if path is "-". Opening or reading a pipe can block
// indefinitely, so it uses package userfile, which stops waiting when ctx is done.
func ReadInputFunc[T any](ctx context.Context, a *App, path string, read func(io.Reader) (T, error)) (T, error) {
	if path == "-" {
		return userfile.Await(ctx, "stdin", func() (T, error) { return read(a.In) })
	}
	return userfile.Read(ctx, path, func(file *os.File) (T, error) { return read(file) })
}

// ReadFile reads a file of at most limit bytes. If the file is longer, it returns an error with the given hint.
func ReadFile(ctx context.Context, path string, limit int64, hint string) ([]byte, error) {
	return userfile.Read(ctx, path, func(file *os.File) ([]byte, error) { return readLimited(file, path, limit, hint) })
}

// ReadInput is like [ReadFile], but the path "-" means stdin.
func (a *App) ReadInput(ctx context.Context, path string, limit int64, hint string) ([]byte, error) {
	return ReadInputFunc(ctx, a, path, func(r io.Reader) ([]byte, error) { return readLimited(r, path, limit, hint) })
}

// ReadText is like [App.ReadInput], but removes a byte-order mark and converts UTF-16, which some editors write.
func (a *App) ReadText(ctx context.Context, path string, limit int64, hint string) ([]byte, error) {
	content, err := a.ReadInput(ctx, path, limit, hint)
	if err != nil {
		return nil, err
	}
	return textfile.Plain(content), nil
}

func readLimited(r io.Reader, path string, limit int64, hint string) ([]byte, error) {
	content, err := io.ReadAll(io.LimitReader(r, limit+1))
	if err != nil {
		return nil, err
	}
	if int64(len(content)) > limit {
		return nil, WithHint(hint, fmt.Errorf("%s is longer than %d bytes", path, limit))
	}
	return content, nil
}

// ReadClusterFile reads the caller's cluster file.
func (a *App) ReadClusterFile(ctx context.Context) (*client.ClusterFile, error) {
	path := a.ClusterPath()
	return userfile.Await(ctx, path, func() (*client.ClusterFile, error) { return client.ReadClusterFile(path) })
}

// CheckName is like [fsm.ValidateName], but returns a [UsageError].
func CheckName(name string) error {
	if err := fsm.ValidateName(name); err != nil {
		return &UsageError{Cause: err}
	}
	return nil
}

// NameFromPath derives a node's or person's name from a file name. For example, "keys/Alice.pem" yields "alice".
func NameFromPath(path string) string {
	base := filepath.Base(path)
	base, _, _ = strings.Cut(base, ".")
	return strings.Map(func(r rune) rune {
		switch {
		case r >= 'a' && r <= 'z', r >= '0' && r <= '9', r == '-':
			return r
		case r >= 'A' && r <= 'Z':
			return r - 'A' + 'a'
		}
		return '-'
	}, base)
}
