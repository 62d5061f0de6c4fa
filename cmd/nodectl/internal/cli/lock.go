package cli

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"golang.org/x/sys/unix"

	"github.com/keycustodian/keycustodian/node/client/retry"
)

// ErrLocked is returned by [LockFile] if another process holds the lock.
var ErrLocked = errors.New("locked by another nodectl process")

// LockFile opens or creates a file and locks it exclusively. The lock is held until the file is closed or the process
// exits. If another process holds the lock, LockFile polls until timeout has elapsed or ctx is done.
func LockFile(ctx context.Context, path string, timeout time.Duration) (*os.File, error) {
	file, err := os.OpenFile(path, os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, err
	}
	if err := awaitLock(ctx, file, timeout); err != nil {
		file.Close()
		return nil, err
	}
	return file, nil
}

// awaitLock locks file exclusively. It polls, because ctx could not cancel a blocking flock call.
func awaitLock(ctx context.Context, file *os.File, timeout time.Duration) (err error) {
	const pollInterval = 20 * time.Millisecond
	start := time.Now()
	for {
		err = unix.Flock(int(file.Fd()), unix.LOCK_EX|unix.LOCK_NB)
		if !errors.Is(err, unix.EWOULDBLOCK) {
			return err // nil if the lock was acquired
		}
		if time.Since(start) >= timeout {
			return ErrLocked
		}
		if ctxErr := retry.Sleep(ctx, pollInterval); ctxErr != nil {
			return fmt.Errorf("%w: %w", ErrLocked, ctxErr)
		}
	}
}
