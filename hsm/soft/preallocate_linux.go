package soft

import (
	"os"
	"syscall"
)

// preallocate allocates disk space after offset, without changing the file's size. A login appends two records, so
// a device would otherwise be unusable after a restart on a full disk. The space lasts for over a hundred logins.
func preallocate(file *os.File, offset int64) {
	const keepSize = 1 // FALLOC_FL_KEEP_SIZE
	// If the disk is full or the file system has no such call, the write that follows may still succeed.
	_ = syscall.Fallocate(int(file.Fd()), keepSize, offset, 64<<10)
}
