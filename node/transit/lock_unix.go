//go:build linux || darwin || freebsd || netbsd || openbsd || dragonfly

package transit

import (
	"errors"
	"os"
	"syscall"
)

// tryLock creates a file if necessary and locks it exclusively, without blocking. The lock is held until the file is
// closed or the process exits. If the file is already locked, tryLock returns nil, nil.
func tryLock(path string) (*os.File, error) {
	file, err := os.OpenFile(path, os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, err
	}
	if err = syscall.Flock(int(file.Fd()), syscall.LOCK_EX|syscall.LOCK_NB); err == nil {
		return file, nil
	}
	file.Close()
	if errors.Is(err, syscall.EWOULDBLOCK) {
		return nil, nil
	}
	return nil, err
}
