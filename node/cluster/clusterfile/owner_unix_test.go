//go:build unix

package clusterfile

import (
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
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

func TestALinkedClusterFileStaysShared(t *testing.T) {
	t.Chdir(t.TempDir())
	cluster := api.Cluster{ID: "c", Members: []api.Endpoint{{ID: "old"}, {ID: "new"}}}
	if err := errors.Join(Write("shared", "", 1), WriteAccepted("earlier", "c", nil), os.Symlink("shared", "earlier"),
		os.Symlink("shared", "link"), WriteAccepted("link", "c", cluster.Members[:1]), Write("link", "", 2)); err != nil {
		t.Fatal(err)
	}
	if content, err := os.ReadFile("shared"); string(content) != "2\n" {
		t.Errorf("the file behind the link has %q: %v", content, err)
	}
	for path, want := range map[string]int{"shared": 1, "link": 1, "earlier": 0} {
		if got := ReadAccepted(path, cluster); len(got) != want {
			t.Errorf("%s accepts %v", path, got)
		}
	}
}
