//go:build !(linux || darwin || freebsd || netbsd || openbsd || dragonfly)

package vault

import (
	"errors"
	"os"
)

// tryLock refuses: without a lock two processes could undo each other's changes.
func tryLock(string) (*os.File, error) {
	return nil, errors.New("a state folder is not supported on this system")
}
