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

// lockTimeout is much longer than a program needs to write the files.
const lockTimeout = 2 * time.Second

// TryLock is [Lock] for a caller that must not go on if another program has kept the lock, which busy reports.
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
