package settings

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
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
	return !s.encrypted && !other.encrypted && s.sharesDisk(other)
}

func (s storage) sharesDisk(other storage) bool {
	return slices.ContainsFunc(s.disks, func(disk string) bool { return slices.Contains(other.disks, disk) })
}

// SameDisk reports whether two files are known to share a disk. A file that does not exist yet is on the disk of the
// nearest directory above it that does.
func SameDisk(path, other string) bool {
	return nearestStorage(path).sharesDisk(nearestStorage(other))
}

func nearestStorage(path string) storage {
	s, err := storageOf("/sys", path)
	if parent := filepath.Dir(path); err != nil && parent != path {
		return nearestStorage(parent)
	}
	return s
}

// MountHint is the hint of the error that [CheckRemovable] returns.
const MountHint = "mount the disk, such as a USB stick, and repeat the command"

// CheckRemovable returns an error if a secret that belongs on a removable disk would be written to one of this
// machine's own: the disk of the root directory, or of one of nodePaths. That happens if nothing is mounted at path.
// An encrypted disk is refused too, because the only copy of the secret would be lost with the machine.
func CheckRemovable(what, path string, nodePaths ...string) error {
	isOnSameDisk := func(own string) bool { return SameDisk(path, own) }
	if !isOnSameDisk("/") && !slices.ContainsFunc(nodePaths, isOnSameDisk) {
		return nil
	}
	return hints.Wrap(MountHint,
		fmt.Errorf("cannot store the %s in %s, which is on this machine's own disk", what, secret.RedactPath(path)))
}

// CheckMounted is like [CheckRemovable], but checks only a path in a directory where removable disks are mounted. Any
// other path may be meant for the machine's own disk, for example as the secret of a container.
func CheckMounted(what, path string) error {
	path, _ = filepath.Abs(path) // fails only without a working directory, where no file can be written
	if !strings.HasPrefix(path, "/media/") && !strings.HasPrefix(path, "/mnt/") {
		return nil
	}
	return CheckRemovable(what, path)
}
