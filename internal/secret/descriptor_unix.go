//go:build unix

package secret

import (
	"os"
	"strconv"

	"golang.org/x/sys/unix"
)

// hasUnixPermissions says whether a file's permission bits mean something on this system.
const hasUnixPermissions = true

// dupDescriptor opens an inherited descriptor a second time. Programs that this one
// starts inherit neither of the two.
func dupDescriptor(number int) (*os.File, error) {
	twin, err := unix.FcntlInt(uintptr(number), unix.F_DUPFD_CLOEXEC, 3)
	if err != nil {
		return nil, err
	}
	unix.CloseOnExec(number)
	return os.NewFile(uintptr(twin), "fd:"+strconv.Itoa(number)), nil
}
