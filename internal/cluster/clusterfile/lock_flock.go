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

// lockWait is much longer than a program needs to write the files.
const lockWait = 2 * time.Second

// Lock makes programs that change the cluster file at path take turns. It locks the folder, since the
// files are replaced. It returns without the lock if the disk has none, or after lockWait: a program
// that was stopped must not block all others.
func Lock(path string) (unlock func()) {
	target, _ := atomicfile.Resolve(path) // the write reports the error
	folder, err := os.Open(filepath.Dir(cmp.Or(target, path)))
	if err != nil {
		return func() {}
	}
	for began := time.Now(); time.Since(began) < lockWait; time.Sleep(10 * time.Millisecond) {
		if syscall.Flock(int(folder.Fd()), syscall.LOCK_EX|syscall.LOCK_NB) != syscall.EWOULDBLOCK {
			break
		}
	}
	return func() { folder.Close() }
}
