package datadir

import (
	"golang.org/x/sys/unix"

	"github.com/keycustodian/keycustodian/node/api"
)

// DiskUsage returns the size and free space of the disk with this folder, or nil if there is no such
// folder or its disk does not say.
func DiskUsage(dir string) *api.Disk {
	var s unix.Statfs_t
	if dir == "" || unix.Statfs(dir, &s) != nil {
		return nil
	}
	return spaceOf(&s)
}

// spaceOf returns nil if a file system does not know its size, as with some that programs provide.
func spaceOf(s *unix.Statfs_t) *api.Disk {
	if s.Blocks == 0 {
		return nil
	}
	unit := int64(s.Frsize) // not Bsize, which may be larger
	return &api.Disk{Size: int64(s.Blocks) * unit, Free: int64(s.Bavail) * unit}
}
