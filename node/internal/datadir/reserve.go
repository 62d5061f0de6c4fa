package datadir

import (
	"errors"
	"fmt"
	"syscall"

	"github.com/keycustodian/keycustodian/node/api"
)

// MaxReserve is the largest reserve of free space, in bytes. It is for what a node must still be
// able to write: its log, the mark, the device's file, shares.
const MaxReserve = 64 << 20

// reserveOf returns how much free space a file of this size must leave on a disk. A small file may
// be written even if little space is left: without snapshots, the log would take that space too.
func reserveOf(disk *api.Disk, size int64) int64 { return min(disk.Size/16, MaxReserve, 4*size) }

// spaceError says that there is no space for a large file. The file was not written, or not to its
// end, and the part that was written is removed.
type spaceError struct {
	what     string
	free     int64 // bytes
	required int64 // bytes that must be free for the file
}

// NoSpacePrefix is the beginning of a spaceError's text, by which members recognise it.
const NoSpacePrefix = "no room for "

// WriteErrorPrefix is the beginning of what members say about a large file that cannot be written for
// another reason.
const WriteErrorPrefix = "trouble writing "

// WrapWriteError adds the file's name to an error, unless that is a spaceError, which names it already.
func WrapWriteError(what string, err error) error {
	if noSpace := (*spaceError)(nil); errors.As(err, &noSpace) {
		return err
	}
	return fmt.Errorf(WriteErrorPrefix+"%s: %w", what, err)
}

func (e *spaceError) Error() string {
	return fmt.Sprintf(NoSpacePrefix+"%s: %s are free on the disk of the data folder, and %s are needed: make room there, and it goes on by itself",
		e.what, formatMiB(e.free), formatMiB(e.required+1<<20-1))
}

// Is makes a spaceError match the error of a full disk.
func (e *spaceError) Is(target error) bool { return target == syscall.ENOSPC }

// formatMiB rounds down.
func formatMiB(bytes int64) string { return fmt.Sprintf("%d MiB", bytes>>20) }

// CheckSpace refuses a file of this size if the disk would have less than its reserve left
// afterwards. If the disk's space is not known, every file is allowed.
func CheckSpace(disk *api.Disk, what string, size int64) error {
	if disk == nil || disk.Free >= size+reserveOf(disk, size) {
		return nil
	}
	return &spaceError{what, disk.Free, size + reserveOf(disk, size)}
}

// DiskFullError returns the error for a write that found the disk full. It says how much space there
// was, and how much a file of this size needs. An err that says so already is returned unchanged.
func DiskFullError(err error, disk *api.Disk, what string, free, size int64) error {
	if errors.As(err, new(*spaceError)) {
		return err
	}
	return &spaceError{what, free, size + reserveOf(disk, size)}
}

// IsDiskFull reports whether a write failed because there is no space.
func IsDiskFull(err error) bool {
	return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
}
