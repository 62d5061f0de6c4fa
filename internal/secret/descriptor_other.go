//go:build !unix

package secret

import (
	"errors"
	"os"
)

// hasUnixPermissions reports whether a file's mode bits determine who can read it on this system.
const hasUnixPermissions = false

// dupDescriptor returns an error, because reading a secret from an inherited file descriptor (the
// "fd:N" form of [ParseSource]) is supported only on Unix.
func dupDescriptor(int) (*os.File, error) {
	return nil, errors.New("inherited file descriptors are not supported on this system: use file:PATH or prompt")
}
