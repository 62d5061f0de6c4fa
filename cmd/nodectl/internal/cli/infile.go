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
	"github.com/keycustodian/keycustodian/internal/caller/userfile"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/node/client"
)

// SecretFileError is for the error of reading a file with a secret. If the file was not found, the user
// may have given the secret itself. So the error then has the path as show returns it, and names the
// input, which is a flag, variable or argument.
func SecretFileError(input string, err error, redact func(path string) string) error {
	if _, isPathErr := err.(*fs.PathError); !isPathErr {
		return err
	}
	if err = secret.RedactPathError(err, redact); strings.Contains(err.Error(), secret.Redacted) {
		return fmt.Errorf("%s takes the path of a file: %w", input, err)
	}
	return err
}

// ReadInputFunc is userfile.Read, but - is stdin.
func ReadInputFunc[T any](ctx context.Context, a *App, path string, read func(io.Reader) (T, error)) (T, error) {
	if path == "-" {
		return userfile.Await(ctx, "stdin", func() (T, error) { return read(a.In) })
	}
	return userfile.Read(ctx, path, func(file *os.File) (T, error) { return read(file) })
}

// ReadFile reads a binary file that has at most this many bytes. way is the hint for a longer file.
func ReadFile(ctx context.Context, path string, limit int64, hint string) ([]byte, error) {
	return userfile.Read(ctx, path, func(file *os.File) ([]byte, error) { return readLimited(file, path, limit, hint) })
}

// ReadInput is ReadFile, but - is stdin.
func (a *App) ReadInput(ctx context.Context, path string, limit int64, hint string) ([]byte, error) {
	return ReadInputFunc(ctx, a, path, func(r io.Reader) ([]byte, error) { return readLimited(r, path, limit, hint) })
}

// ReadText is ReadInput for a text that may have been saved by an editor: see [textfile.Plain].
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

// CheckName is fsm.ValidateName with a usage error.
func CheckName(name string) error {
	if err := fsm.ValidateName(name); err != nil {
		return &UsageError{Cause: err}
	}
	return nil
}

// NameFromPath makes a node's or person's name from the name of a file: "keys/Alice.pem" gives alice.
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
