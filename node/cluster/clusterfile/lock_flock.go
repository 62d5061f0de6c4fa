//go:build linux || darwin || freebsd || netbsd || openbsd

package clusterfile

import (
	"cmp"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
)

// lockTimeout is how long to wait for the lock. It is much longer than a program needs to write the files.
const lockTimeout = 2 * time.Second

// TryLock is like [Lock], but reports busy if another program still holds the lock after lockTimeout.
// The caller must call unlock in either case.
func TryLock(path string) (unlock func(), busy bool) {
	target, _ := atomicfile.Resolve(path) // the write reports the error
	dir, err := os.Open(filepath.Dir(cmp.Or(target, path)))
	if err != nil {
		return func() {}, false
	}
	unlock = func() { dir.Close() }
	for start := time.Now(); time.Since(start) < lockTimeout; time.Sleep(10 * time.Millisecond) {
		if syscall.Flock(int(dir.Fd()), syscall.LOCK_EX|syscall.LOCK_NB) != syscall.EWOULDBLOCK {
			return unlock, false
		}
	}
	return unlock, true
}
