//go:build rig

package rig

import (
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

// coverDisk mounts a small disk over a folder, with a copy of its content. Without own it
// unmounts the disk, and leaves the disk's content in the folder.
func coverDisk(t testing.TB, folder string, own bool) {
	t.Helper()
	beside := t.TempDir()
	order(t, nil, "cp", "-a", folder+"/.", beside)
	if own {
		if err := proctest.SetDisk(folder, proctest.DiskSize, false); err != nil {
			t.Fatalf("mount a tmpfs at %s: %v", folder, err)
		}
		t.Cleanup(func() {
			if proctest.IsMounted(t, folder) { // the test ended early
				order(t, nil, "umount", "-l", folder)
			}
		})
	} else {
		order(t, nil, "umount", folder)
		order(t, nil, "find", folder, "-mindepth", "1", "-delete")
	}
	order(t, nil, "cp", "-a", beside+"/.", folder)
}
