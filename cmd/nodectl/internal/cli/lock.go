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

// ErrTaken is the error of [TakeFile] if another process holds the lock.
var ErrTaken = errors.New("another nodectl has it")

// TakeFile makes and locks a file, until the file is closed or the process ends. If another
// process has locked it, TakeFile waits for at most timeout, and not beyond the end of ctx.
func TakeFile(ctx context.Context, path string, timeout time.Duration) (*os.File, error) {
	file, err := os.OpenFile(path, os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, err
	}
	for began := time.Now(); ; {
		err = unix.Flock(int(file.Fd()), unix.LOCK_EX|unix.LOCK_NB)
		if err == nil {
			return file, nil
		}
		if errors.Is(err, unix.EWOULDBLOCK) {
			if err = ErrTaken; time.Since(began) < timeout {
				ended := retry.Pause(ctx, 20*time.Millisecond)
				if ended == nil {
					continue
				}
				err = fmt.Errorf("%w: %w", ErrTaken, ended)
			}
		}
		file.Close()
		return nil, err
	}
}
