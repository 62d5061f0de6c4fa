//go:build unix

package clusterfile

import (
	"io/fs"
	"os"
	"syscall"
)

// copyOwner gives a file the group and the user of another one, as far as this process may. Otherwise one run
// as root would lock an application out of its cluster file.
func copyOwner(to *os.File, from fs.FileInfo) {
	if owner, ok := from.Sys().(*syscall.Stat_t); ok {
		to.Chown(-1, int(owner.Gid)) // every member of the group may do this
		to.Chown(int(owner.Uid), -1)
	}
}
