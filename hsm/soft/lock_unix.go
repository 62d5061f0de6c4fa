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

// lock acquires an exclusive lock for the device file at the given path, or returns [hsm.ErrInUse] if the
// lock is already held. The kernel releases the lock when the process exits. The lock is on a separate
// file that is never removed, because each rewrite replaces the inode of the device file.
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

// Close unlocks and closes the file. Closing alone would not release the lock while a child process,
// between fork and exec, has a copy of the descriptor.
func (l lockedFile) Close() error {
	syscall.Flock(int(l.file.Fd()), syscall.LOCK_UN)
	return l.file.Close()
}

// preserveOwner sets the owner and group of file to those of the device file, if that exists and the
// process runs as root. Otherwise, a node could not open a lock file or device file that root had created.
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
