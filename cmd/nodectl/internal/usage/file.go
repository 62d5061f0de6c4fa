package usage

import (
	"context"
	"fmt"
	"io"
	"os"

	"github.com/keycustodian/keycustodian/internal/system/userfile"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// ReadFile reads a file of at most limit bytes. If the file is longer, it returns an error with the given hint.
func ReadFile(ctx context.Context, path string, limit int64, hint string) ([]byte, error) {
	return userfile.Read(ctx, path, func(file *os.File) ([]byte, error) { return ReadLimited(file, path, limit, hint) })
}

// ReadLimited is like [ReadFile], but reads from r. path appears only in the error.
func ReadLimited(r io.Reader, path string, limit int64, hint string) ([]byte, error) {
	content, err := io.ReadAll(io.LimitReader(r, limit+1))
	if err != nil {
		return nil, err
	}
	if int64(len(content)) > limit {
		return nil, hints.Wrap(hint, fmt.Errorf("%s is longer than %d bytes", path, limit))
	}
	return content, nil
}
