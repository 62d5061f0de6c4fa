package datadir

import (
	"testing"

	"golang.org/x/sys/unix"

	"github.com/keycustodian/keycustodian/node/api"
)

// Sizes are counted in fragments (Frsize). File systems that a virtual machine shares with its
// host have a larger Bsize, the amount that is best written at once. A file system that knows no
// sizes reports 0, which does not mean a full disk.
func TestRoomOfAFileSystem(t *testing.T) {
	got := spaceOf(&unix.Statfs_t{Bsize: 1 << 20, Frsize: 4096, Blocks: 1000, Bfree: 600, Bavail: 500})
	if got == nil || *got != (api.Disk{Size: 1000 * 4096, Free: 500 * 4096}) {
		t.Errorf("of 1000 fragments: %+v", got)
	}
	if got := DiskUsage("/proc"); got != nil {
		t.Errorf("of a file system without sizes: %+v", got)
	}
	if got := DiskUsage(t.TempDir()); got == nil || got.Size < 1 {
		t.Errorf("of this folder's disk: %+v", got)
	}
}
