package atomicfile_test

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
)

// checkBlocked checks that a write to path fails with the given cause, and changes nothing.
func checkBlocked(t *testing.T, path string, errno syscall.Errno, cause string) {
	t.Helper()
	err := atomicfile.Write(path, []byte("new"), 0o644)
	blocked, ok := errors.AsType[*atomicfile.BlockedError](err)
	if !ok || !errors.Is(err, errno) || !strings.Contains(blocked.Cause, cause) {
		t.Errorf("%s: got %v, want %v and %q", path, err, errno, cause)
	}
	has(t, path, "old")
	if left, _ := filepath.Glob(filepath.Join(filepath.Dir(path), ".*.new")); len(left) > 0 {
		t.Errorf("%s: left %v", path, left)
	}
}

func TestErrorsNameTheDirectoryThatBlocks(t *testing.T) {
	testtier.Root(t)
	t.Chdir(t.TempDir())
	for dir, mode := range map[string]fs.FileMode{"etc": 0o755, "tmp": 0o777 | fs.ModeSticky} {
		must(t, os.Mkdir(dir, 0o700), os.Chmod(dir, mode))
		must(t, os.WriteFile(dir+"/file", []byte("old"), 0o600), os.Chmod(dir+"/file", 0o666))
	}
	must(t, os.Chmod(".", 0o755), os.Symlink("../etc/file", "tmp/link"))
	runtime.LockOSThread() // root ignores modes, so this thread accesses files as nobody
	defer runtime.UnlockOSThread()
	syscall.Setfsuid(65534)
	defer syscall.Setfsuid(0)

	checkBlocked(t, "etc/file", syscall.EACCES, "/etc is not writable")
	checkBlocked(t, "tmp/link", syscall.EACCES, "symbolic link to etc/file")
	checkBlocked(t, "tmp/file", syscall.EPERM, "sticky directory")
}

func TestErrorsNameTheMountThatBlocks(t *testing.T) {
	testtier.Root(t)
	t.Chdir(t.TempDir())
	must(t, os.Mkdir("readonly", 0o700), os.WriteFile("readonly/file", []byte("old"), 0o600))
	must(t, os.WriteFile("bound", []byte("old"), 0o600))
	mounted := make(chan error)
	go func() {
		defer close(mounted)
		runtime.LockOSThread() // never unlocked, so the mount namespace ends with this goroutine's thread
		if err := syscall.Unshare(syscall.CLONE_NEWNS); err != nil {
			mounted <- err
			return
		}
		if err := syscall.Mount("", "/", "", syscall.MS_REC|syscall.MS_PRIVATE, ""); err != nil {
			mounted <- err
			return
		}
		err := errors.Join(syscall.Mount("bound", "bound", "", syscall.MS_BIND, ""),
			syscall.Mount("readonly", "readonly", "", syscall.MS_BIND, ""),
			syscall.Mount("", "readonly", "", syscall.MS_REMOUNT|syscall.MS_BIND|syscall.MS_RDONLY, ""))
		if err != nil {
			mounted <- err
			return
		}
		checkBlocked(t, "bound", syscall.EBUSY, "mount point")
		checkBlocked(t, "readonly/file", syscall.EROFS, "read-only file system")
	}()
	must(t, <-mounted)
}

func TestAFileWithTheLongestNameIsReplaced(t *testing.T) {
	path := filepath.Join(t.TempDir(), "a"+strings.Repeat("é", 127))
	must(t, atomicfile.Write(path, []byte("new"), 0o644))
	has(t, path, "new")
}
