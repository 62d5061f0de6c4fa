//go:build unix

package clusterfile

import (
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"
)

func TestFilesThatRootWritesKeepTheClusterFilesOwner(t *testing.T) {
	path := filepath.Join(t.TempDir(), "cluster.json")
	if err := Write(path, "", 1); err != nil {
		t.Fatal(err)
	}
	if err := os.Chown(path, 1234, 5678); err != nil {
		t.Skip("only root can give a file away:", err)
	}
	for _, suffix := range []string{pendingSuffix, ""} {
		var file syscall.Stat_t
		if err := errors.Join(Write(path, suffix, 2), syscall.Stat(path+suffix, &file)); err != nil || file.Uid != 1234 || file.Gid != 5678 {
			t.Errorf("cluster.json%s belongs to %d:%d: %v", suffix, file.Uid, file.Gid, err)
		}
	}
}
