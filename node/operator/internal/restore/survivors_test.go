package restore

import (
	"context"
	"crypto/rand"
	"errors"
	"io"
	"os"
	"testing"
)

func TestADownloadEndsAtItsLimit(t *testing.T) {
	const limit = 1000
	for size, want := range map[int64]error{limit: nil, 100 * limit: errTooLarge} {
		fetch := func(_ context.Context, read func(io.Reader) error) error {
			return read(io.LimitReader(rand.Reader, size))
		}
		path, err := download(t.Context(), t.TempDir(), limit, fetch)
		if !errors.Is(err, want) {
			t.Errorf("%d bytes: got the error %v, want %v", size, err, want)
		}
		if info, err := os.Stat(path); err != nil || info.Size() > limit+1 {
			t.Errorf("%d bytes: the file is %+v: %v", size, info, err)
		}
	}
}
