package cli

import (
	"context"
	"fmt"
	"io"
	"io/fs"
	"os"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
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

// ReadInput is like [usage.ReadFile], but the path "-" means stdin.
func (a *App) ReadInput(ctx context.Context, path string, limit int64, hint string) ([]byte, error) {
	return ReadInputFunc(ctx, a, path, func(r io.Reader) ([]byte, error) {
		return usage.ReadLimited(r, path, limit, hint)
	})
}

// ReadText is like [App.ReadInput], but removes a byte-order mark and converts UTF-16, which some editors write.
func (a *App) ReadText(ctx context.Context, path string, limit int64, hint string) ([]byte, error) {
	content, err := a.ReadInput(ctx, path, limit, hint)
	if err != nil {
		return nil, err
	}
	return textfile.Plain(content), nil
}

// ReadClusterFile reads the caller's cluster file.
func (a *App) ReadClusterFile(ctx context.Context) (*client.ClusterFile, error) {
	path := a.ClusterPath()
	return userfile.Await(ctx, path, func() (*client.ClusterFile, error) { return client.ReadClusterFile(path) })
}
