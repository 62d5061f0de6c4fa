package datadir

import (
	"golang.org/x/sys/unix"

	"github.com/keycustodian/keycustodian/node/api"
)

// DiskUsage returns the size and free space of the file system that contains dir, or nil if they cannot be determined.
func DiskUsage(dir string) *api.Disk {
	var s unix.Statfs_t
	if dir == "" || unix.Statfs(dir, &s) != nil {
		return nil
	}
	return spaceOf(&s)
}

// spaceOf converts s to bytes. It returns nil if the file system reports no size, as some FUSE file systems do.
func spaceOf(s *unix.Statfs_t) *api.Disk {
	if s.Blocks == 0 {
		return nil
	}
	unit := int64(s.Frsize) // blocks are counted in units of Frsize; Bsize may be larger
	return &api.Disk{Size: int64(s.Blocks) * unit, Free: int64(s.Bavail) * unit}
}
