package proctest

import (
	"errors"
	"fmt"
	"syscall"
	"testing"
)

const (
	DiskSize = 512 << 20 // size of a node's disk, of which it uses little
	// diskLeft is how much space a full disk has left.
	diskLeft = 32 << 10
)

// MountDisk makes a folder a disk, or gives a filled one its space back.
func MountDisk(t testing.TB, dir string) {
	t.Helper()
	mounted := IsMounted(t, dir)
	if err := SetDisk(dir, DiskSize, mounted); err != nil {
		t.Fatalf("mount a tmpfs at %s: %v", dir, err)
	}
	if !mounted {
		t.Cleanup(func() {
			if err := syscall.Unmount(dir, syscall.MNT_DETACH); err != nil {
				t.Errorf("unmount %s: %v", dir, err)
			}
		})
	}
}

// FillDisk takes the free space away from a disk, and never adds any. Call it repeatedly for a running node, which
// regains space whenever it deletes an old snapshot.
func FillDisk(t testing.TB, dir string) {
	t.Helper()
	var err error
	for range 100 { // a size below the space in use is refused, and that space changes
		var s syscall.Statfs_t
		if err = syscall.Statfs(dir, &s); err != nil {
			break
		}
		if s.Bfree*uint64(s.Bsize) <= diskLeft {
			return
		}
		if err = SetDisk(dir, (s.Blocks-s.Bfree)*uint64(s.Bsize)+diskLeft, true); !errors.Is(err, syscall.EINVAL) {
			break
		}
	}
	if err != nil {
		t.Fatalf("fill %s: %v", dir, err)
	}
}

// SetDisk mounts a tmpfs of this size at dir, or resizes it if it is mounted.
func SetDisk(dir string, size uint64, mounted bool) error {
	var flags uintptr
	if mounted {
		flags = syscall.MS_REMOUNT
	}
	return syscall.Mount("keycustodian", dir, "tmpfs", flags, fmt.Sprintf("size=%d,mode=0700", size))
}

// IsMounted reports whether a folder is a disk of its own.
func IsMounted(t testing.TB, dir string) bool {
	t.Helper()
	var s, above syscall.Stat_t
	if err := errors.Join(syscall.Stat(dir, &s), syscall.Stat(dir+"/..", &above)); err != nil {
		t.Fatal(err)
	}
	return s.Dev != above.Dev
}
