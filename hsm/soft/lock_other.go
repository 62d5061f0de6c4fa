//go:build !(linux || darwin || freebsd || netbsd || openbsd || dragonfly)

package soft

import (
	"errors"
	"io"
	"os"
)

// lock always fails on this platform. Without a file lock, two processes could write to the same file.
func lock(string) (io.Closer, error) {
	return nil, errors.New("software device files are not supported on this system, because they cannot be locked: " +
		"use Linux")
}

func preserveOwner(*os.File, string) error { return nil }
