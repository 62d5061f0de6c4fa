//go:build unix

package secret

import (
	"os"
	"strconv"

	"golang.org/x/sys/unix"
)

// hasUnixPermissions reports whether a file's mode bits determine who can read it on this system.
const hasUnixPermissions = true

// dupDescriptor duplicates an inherited file descriptor from which a secret is to be read, so that
// the caller can close the result and still leave fd open (see descriptorSource). It marks both the
// original and the duplicate close-on-exec, so that child processes inherit neither.
func dupDescriptor(fd int) (*os.File, error) {
	// The duplicate gets a number of at least 3, above standard input, output and error.
	dup, err := unix.FcntlInt(uintptr(fd), unix.F_DUPFD_CLOEXEC, 3)
	if err != nil {
		return nil, err
	}
	unix.CloseOnExec(fd)
	return os.NewFile(uintptr(dup), "fd:"+strconv.Itoa(fd)), nil
}
