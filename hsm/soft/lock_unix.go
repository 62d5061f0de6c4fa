//go:build linux || darwin || freebsd || netbsd || openbsd || dragonfly

package soft

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"syscall"

	"github.com/keycustodian/keycustodian/hsm"
)

// lock takes an exclusive lock on a device file that the system releases when the process ends. The
// lock file is separate and is never removed, because the device file is replaced by renaming.
func lock(device string) (io.Closer, error) {
	file, err := os.OpenFile(device+".lock", os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, err
	}
	if err := preserveOwner(file, device); err != nil {
		file.Close()
		return nil, err
	}
	if err := syscall.Flock(int(file.Fd()), syscall.LOCK_EX|syscall.LOCK_NB); err != nil {
		file.Close()
		if errors.Is(err, syscall.EWOULDBLOCK) {
			return nil, hsm.ErrInUse
		}
		return nil, err
	}
	return lockedFile{file}, nil
}

type lockedFile struct{ file *os.File }

// Close unlocks the file first, because a child process that is just starting has a copy of it.
func (l lockedFile) Close() error {
	syscall.Flock(int(l.file.Fd()), syscall.LOCK_UN)
	return l.file.Close()
}

// preserveOwner gives a file that root makes beside a device, or in its place, to the owner of the
// device. Otherwise the device's node could not open it any more.
func preserveOwner(file *os.File, device string) error {
	info, err := os.Stat(device)
	if os.Geteuid() != 0 || errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	owner := info.Sys().(*syscall.Stat_t)
	return file.Chown(int(owner.Uid), int(owner.Gid))
}
