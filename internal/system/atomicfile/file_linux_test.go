package atomicfile_test

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
)

func must(t *testing.T, all ...error) {
	t.Helper()
	if err := errors.Join(all...); err != nil {
		t.Fatal(err)
	}
}

func has(t *testing.T, path, want string) {
	t.Helper()
	if got, err := os.ReadFile(path); err != nil || string(got) != want {
		t.Errorf("%s has %q, want %q: %v", path, got, want, err)
	}
}

func TestLinksStay(t *testing.T) {
	t.Chdir(t.TempDir())
	must(t, os.MkdirAll("web/sub", 0o700), os.Symlink("web/sub", "folder"), os.Symlink("../crl", "web/sub/second"),
		os.Symlink("folder/second", "first"), os.Symlink("loop", "loop"))
	for _, content := range []string{"created", "replaced"} {
		must(t, atomicfile.Write("first", []byte(content), 0o644))
		has(t, "web/crl", content)
	}
	if err := atomicfile.Write("loop", nil, 0o644); !errors.Is(err, syscall.ELOOP) {
		t.Errorf("a loop: %v", err)
	}
}

func TestAnotherUsersLinkIsRefused(t *testing.T) {
	testtier.Root(t)
	t.Chdir(t.TempDir())
	must(t, os.WriteFile("file", []byte("old"), 0o600), os.Symlink("file", "theirs"), os.Lchown("theirs", 1234, 1234),
		os.Symlink("theirs", "ours"))
	for _, link := range []string{"theirs", "ours"} {
		if err := atomicfile.WriteOutput(link, nil, 0o600); !errors.Is(err, atomicfile.ErrForeignLink) {
			t.Errorf("%s: %v", link, err)
		}
		has(t, link, "old")
	}
}

func TestOwnerAndModeStay(t *testing.T) {
	testtier.Root(t)
	defer syscall.Umask(syscall.Umask(0o022))
	for name, c := range map[string]struct {
		folder, old, given fs.FileMode
		content, want      string
	}{
		"public":                     {0o755, 0o640, 0o644, "old", "{1234 5678} 640"},
		"public, a group's folder":   {0o775, 0o664, 0o644, "old", "{1234 5678} 664"},
		"public, everybody's folder": {0o777 | fs.ModeSticky, 0o666, 0o644, "old", "{0 0} 644"},
		"public, from mktemp":        {0o755, 0o600, 0o644, "", "{1234 5678} 644"},
		"secret":                     {0o755, 0o644, 0o600, "old", "{1234 5678} 600"},
		"secret, a group's folder":   {0o775, 0o600, 0o600, "old", "{0 0} 600"},
	} {
		dir := t.TempDir()
		path := dir + "/file"
		must(t, os.Chmod(dir, c.folder), os.WriteFile(path, []byte(c.content), 0o600), os.Chmod(path, c.old),
			os.Chown(path, 1234, 5678), atomicfile.Write(path, []byte("new"), c.given))
		info, err := os.Stat(path)
		must(t, err)
		if got := fmt.Sprintf("%v %o", atomicfile.OwnerOf(info), info.Mode()); got != c.want {
			t.Errorf("%s: got %s, want %s", name, got, c.want)
		}
	}
}

func TestStreamsAreNotReplaced(t *testing.T) {
	t.Chdir(t.TempDir())
	file, err := os.Create("redirected")
	must(t, err, syscall.Mkfifo("pipe", 0o600))
	defer file.Close()
	if atomicfile.Write("pipe", nil, 0o600) == nil {
		t.Error("a pipe was replaced")
	}
	must(t, os.Symlink(fmt.Sprint("/proc/self/fd/", file.Fd()), "link"))
	own := os.Stdout
	os.Stdout = file
	err = atomicfile.WriteOutput("link", []byte("1"), 0o600)
	os.Stdout = own
	fmt.Fprint(file, "2")
	must(t, err, atomicfile.WriteOutput("link", []byte("3"), 0o600))
	has(t, "redirected", "123")
}

func TestSyncFolder(t *testing.T) {
	if err := atomicfile.SyncDir(t.TempDir()); err != nil {
		t.Error(err)
	}
	if err := atomicfile.SyncDir(filepath.Join(t.TempDir(), "none")); err == nil {
		t.Error("synced a missing folder")
	}
}

func TestRemoveUnfinishedFindsWhatCreateLeft(t *testing.T) {
	t.Chdir(t.TempDir())
	if err := os.Symlink(t.TempDir()+"/target", "link"); err != nil {
		t.Fatal(err)
	}
	for _, path := range []string{"plain", "link", strings.Repeat("n", 250)} {
		f, err := atomicfile.Create(path, atomicfile.Options{Mode: 0o600})
		if err != nil {
			t.Fatal(err)
		}
		f.Close()
		atomicfile.RemoveUnfinished(path)
		if _, err := os.Stat(f.Name()); err == nil {
			t.Errorf("%s was not removed", f.Name())
		}
	}
}
