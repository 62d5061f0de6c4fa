package cli

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"golang.org/x/sys/unix"

	"github.com/keycustodian/keycustodian/internal/caller/retry"
)

// ErrLocked is returned by [LockFile] if another process holds the lock.
var ErrLocked = errors.New("another nodectl has it")

// LockFile opens or creates a file and locks it exclusively. The lock is held until the file is closed or the process
// exits. If another process holds the lock, LockFile polls until timeout has elapsed or ctx is done.
func LockFile(ctx context.Context, path string, timeout time.Duration) (*os.File, error) {
	file, err := os.OpenFile(path, os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, err
	}
	for start := time.Now(); ; {
		err = unix.Flock(int(file.Fd()), unix.LOCK_EX|unix.LOCK_NB)
		if err == nil {
			return file, nil
		}
		if errors.Is(err, unix.EWOULDBLOCK) {
			err = ErrLocked
			if time.Since(start) < timeout {
				ctxErr := retry.Sleep(ctx, 20*time.Millisecond)
				if ctxErr == nil {
					continue
				}
				err = fmt.Errorf("%w: %w", ErrLocked, ctxErr)
			}
		}
		file.Close()
		return nil, err
	}
}
