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
	disks     []string // the machine's disks below partitions and volumes; else a name of the file system
	encrypted bool     // the disks are of no use without a further key
}

// storageOf finds the disks below a path, from the block devices in sys, which is /sys.
func storageOf(sys, path string) (storage, error) {
	var stat unix.Stat_t
	if err := unix.Stat(path, &stat); err != nil {
		return storage{}, err
	}
	number := fmt.Sprintf("%d:%d", unix.Major(uint64(stat.Dev)), unix.Minor(uint64(stat.Dev)))
	var s storage
	s.addDevice(filepath.Join(sys, "dev/block", number))
	if s.disks == nil {
		s.disks = []string{number} // a file system over a network, or of several disks
	}
	return s, nil
}

// addDevice finds the disks below a block device.
func (s *storage) addDevice(device string) {
	device, err := filepath.EvalSymlinks(device)
	if err != nil {
		return
	}
	if _, err := os.Stat(filepath.Join(device, "partition")); err == nil {
		device = filepath.Dir(device)
	}
	if kind, _ := os.ReadFile(filepath.Join(device, "dm/uuid")); strings.HasPrefix(string(kind), "CRYPT-") {
		s.encrypted = true
	}
	below, _ := filepath.Glob(filepath.Join(device, "slaves/*")) // fails for bad patterns only
	for _, part := range below {
		s.addDevice(part)
	}
	if below == nil {
		s.disks = append(s.disks, filepath.Base(device))
	}
}

// sharesUnencryptedDisk reports whether somebody who has the disks of one file can read the other file
// too.
func (s storage) sharesUnencryptedDisk(other storage) bool {
	return !s.encrypted && !other.encrypted && slices.ContainsFunc(s.disks, func(disk string) bool { return slices.Contains(other.disks, disk) })
}
