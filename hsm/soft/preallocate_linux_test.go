package soft

import (
	"io"
	"path/filepath"
	"syscall"
	"testing"
)

func TestAWriteLeavesSpaceForLogins(t *testing.T) {
	path := filepath.Join(t.TempDir(), "device")
	d, _, err := openDisk(path)
	if err != nil {
		t.Fatal(err)
	}
	if err := d.replace(func(io.Writer) error { return nil }); err != nil {
		t.Fatal(err)
	}
	defer d.close()
	if err := syscall.Fallocate(int(d.file.Fd()), 1, 0, 1); err != nil {
		t.Skipf("the file system cannot preallocate: %v", err)
	}
	if _, err := d.WriteAt([]byte("record"), 0); err != nil {
		t.Fatal(err)
	}
	var stat syscall.Stat_t
	if err := syscall.Stat(path, &stat); err != nil || stat.Size != 6 || stat.Blocks*512 < 64<<10 {
		t.Errorf("the file has %d bytes in %d blocks: %v", stat.Size, stat.Blocks, err)
	}
}
