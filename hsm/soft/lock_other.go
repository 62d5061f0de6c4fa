//go:build !(linux || darwin || freebsd || netbsd || openbsd || dragonfly)

package soft

import (
	"errors"
	"io"
	"os"
)

// lock refuses: without a lock two processes could write the same file.
func lock(string) (io.Closer, error) {
	return nil, errors.New("software device files are not supported on this system")
}

func preserveOwner(*os.File, string) error { return nil }
