package daemon

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"
)

// storage describes the disks that hold a file.
type storage struct {
	// disks names the physical disks that underlie any partitions and volumes. If they are unknown, it contains the
	// device number of the file system.
	disks []string
	// encrypted is true if there is a dm-crypt layer, so that the disks are unreadable without another key.
	encrypted bool
}

// storageOf finds the disks that hold path. sys is the mount point of sysfs, which is /sys except in tests.
func storageOf(sys, path string) (storage, error) {
	var stat unix.Stat_t
	if err := unix.Stat(path, &stat); err != nil {
		return storage{}, err
	}
	number := fmt.Sprintf("%d:%d", unix.Major(uint64(stat.Dev)), unix.Minor(uint64(stat.Dev)))
	var s storage
	s.addDevice(filepath.Join(sys, "dev/block", number))
	if s.disks == nil {
		s.disks = []string{number} // for example, a network or multi-disk file system
	}
	return s, nil
}

// addDevice recursively adds the disks that underlie a block device, given as its directory in sysfs.
func (s *storage) addDevice(device string) {
	device, err := filepath.EvalSymlinks(device)
	if err != nil {
		return
	}
	if _, err := os.Stat(filepath.Join(device, "partition")); err == nil {
		device = filepath.Dir(device) // the parent of a partition is its disk
	}
	if kind, _ := os.ReadFile(filepath.Join(device, "dm/uuid")); strings.HasPrefix(string(kind), "CRYPT-") {
		s.encrypted = true
	}
	// A virtual device, such as an LVM volume or a RAID array, lists its underlying devices in "slaves".
	underlying, _ := filepath.Glob(filepath.Join(device, "slaves/*")) // fails for bad patterns only
	for _, lower := range underlying {
		s.addDevice(lower)
	}
	if underlying == nil {
		s.disks = append(s.disks, filepath.Base(device))
	}
}

// sharesUnencryptedDisk reports whether s and other have a disk in common and neither is encrypted. Someone who
// steals the disks of one can then read the other too.
func (s storage) sharesUnencryptedDisk(other storage) bool {
	return !s.encrypted && !other.encrypted &&
		slices.ContainsFunc(s.disks, func(disk string) bool { return slices.Contains(other.disks, disk) })
}
