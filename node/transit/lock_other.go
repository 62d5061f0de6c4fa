//go:build !(linux || darwin || freebsd || netbsd || openbsd || dragonfly)

package transit

import (
	"errors"
	"os"
)

// tryLock always fails on systems without flock. Without a lock, two processes could overwrite each other's changes.
func tryLock(string) (*os.File, error) {
	return nil, errors.New("a state directory is not supported on this system, " +
		"because file locking (flock) is unavailable")
}
