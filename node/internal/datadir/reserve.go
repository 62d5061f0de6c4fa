package datadir

import (
	"errors"
	"fmt"
	"syscall"

	"github.com/keycustodian/keycustodian/internal/text/phrase"
	"github.com/keycustodian/keycustodian/node/api"
)

// MaxReserve is the maximum free space, in bytes, that a large file must leave on the disk. The reserve is for
// essential writes, such as those of the Raft log, the device's file and the shares.
const MaxReserve = 64 << 20

// reserveOf returns how much free space a file of the given size must leave on disk. That is MaxReserve, except on
// a small disk or for a small file. A small file, such as a Raft snapshot, is allowed on a nearly full disk because
// refusing it saves nothing: without the snapshot, the log cannot be compacted and consumes the space instead.
func reserveOf(disk *api.Disk, size int64) int64 { return min(disk.Size/16, MaxReserve, 4*size) }

// spaceError reports that there is not enough space for a large file. The writer removes any partial file.
type spaceError struct {
	what     string // a description of the file
	free     int64  // bytes available
	required int64  // bytes that must be free for the file
}

// WrapWriteError adds a fixed prefix and the file's description, what, to err. It returns a spaceError unchanged,
// because that already describes the file.
func WrapWriteError(what string, err error) error {
	if errors.As(err, new(*spaceError)) {
		return err
	}
	return fmt.Errorf(phrase.WriteErrorPrefix+"%s: %w", what, err)
}

func (e *spaceError) Error() string {
	return fmt.Sprintf(phrase.NoSpacePrefix+"%s: %s are free on the data directory's disk, but %s are needed: "+
		"free some space; the node will retry",
		e.what, formatMiB(e.free), formatMiB(e.required+1<<20-1)) // round the requirement up
}

// Is makes a spaceError match syscall.ENOSPC.
func (e *spaceError) Is(target error) bool { return target == syscall.ENOSPC }

// formatMiB formats a size in whole mebibytes, rounding down.
func formatMiB(bytes int64) string { return fmt.Sprintf("%d MiB", bytes>>20) }

// CheckSpace returns an error if a file of the given size would leave less than the reserve free. what describes
// the file in the error. If disk is nil, the free space is unknown and any size is allowed.
func CheckSpace(disk *api.Disk, what string, size int64) error {
	if disk == nil || disk.Free >= size+reserveOf(disk, size) {
		return nil
	}
	return &spaceError{what, disk.Free, size + reserveOf(disk, size)}
}

// DiskFullError replaces err, from a write to a full disk, with an error that states the free and the required
// space. It returns err unchanged if it already is such an error. what and size are as for [CheckSpace], and free is
// the number of bytes that were available for the file. disk must not be nil.
func DiskFullError(err error, disk *api.Disk, what string, free, size int64) error {
	if errors.As(err, new(*spaceError)) {
		return err
	}
	return &spaceError{what, free, size + reserveOf(disk, size)}
}

// IsDiskFull reports whether err means that the disk is full or a disk quota is exceeded.
func IsDiskFull(err error) bool {
	return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
}
