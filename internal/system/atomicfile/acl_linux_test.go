package atomicfile_test

import (
	"bytes"
	"encoding/binary"
	"errors"
	"io/fs"
	"os"
	"runtime"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
)

const accessACL, defaultACL = "system.posix_acl_access", "system.posix_acl_default"

// readerACL is the ACL user::rw-,user:1234:r--,group::---,mask::r--,other::--- in the kernel's encoding.
func readerACL() []byte {
	const noID = ^uint32(0)
	entries := []struct {
		Tag, Permissions uint16
		ID               uint32
	}{{1, 6, noID}, {2, 4, 1234}, {4, 0, noID}, {16, 4, noID}, {32, 0, noID}}
	acl, _ := binary.Append([]byte{2, 0, 0, 0}, binary.LittleEndian, entries)
	return acl
}

func setReaderACL(t *testing.T, path, attribute string) {
	t.Helper()
	err := syscall.Setxattr(path, attribute, readerACL(), 0)
	if errors.Is(err, syscall.ENOTSUP) {
		t.Skip("the file system has no ACLs")
	}
	must(t, err)
}

func checkAccess(t *testing.T, path string, wantMode fs.FileMode, wantACL []byte) {
	t.Helper()
	info, err := os.Stat(path)
	must(t, err)
	acl := make([]byte, 256)
	size, _ := syscall.Getxattr(path, accessACL, acl)
	if acl = acl[:max(size, 0)]; info.Mode() != wantMode || !bytes.Equal(acl, wantACL) {
		t.Errorf("%s has mode %o and ACL %x, want %o and %x", path, info.Mode(), acl, wantMode, wantACL)
	}
}

func TestAReplacedFileKeepsItsACL(t *testing.T) {
	t.Chdir(t.TempDir())
	must(t, os.WriteFile("file", []byte("old"), 0o600))
	setReaderACL(t, "file", accessACL)
	must(t, atomicfile.Write("file", []byte("public"), 0o644))
	checkAccess(t, "file", 0o640, readerACL())

	other, err := atomicfile.Create("other", atomicfile.Options{Mode: 0o600, ReferencePath: "file"})
	must(t, err)
	must(t, other.Commit())
	checkAccess(t, "other", 0o640, readerACL())

	must(t, atomicfile.Write("file", []byte("secret"), 0o600))
	checkAccess(t, "file", 0o600, nil)
}

func TestAReplacedFileGainsNoACLFromItsDirectory(t *testing.T) {
	t.Chdir(t.TempDir())
	must(t, os.WriteFile("file", []byte("old"), 0o600), os.Chmod("file", 0o640))
	setReaderACL(t, ".", defaultACL)
	must(t, atomicfile.Write("file", []byte("new"), 0o644), atomicfile.Write("created", nil, 0o644))
	checkAccess(t, "file", 0o640, nil)
	checkAccess(t, "created", 0o640, readerACL())
}

func TestAnotherGroupDoesNotGetThePermissionsOfTheOldGroup(t *testing.T) {
	testtier.Root(t)
	t.Chdir(t.TempDir())
	must(t, os.Chmod(".", 0o777))
	for name, mode := range map[string]fs.FileMode{"shared": 0o660, "public": 0o664, "acl": 0o600} {
		must(t, os.WriteFile(name, []byte("old"), 0o600), os.Chmod(name, mode), os.Chown(name, 65534, 5678))
	}
	setReaderACL(t, "acl", accessACL)
	groupReads := readerACL()
	groupReads[4+2*8+2] = 4 // group::r--
	must(t, syscall.Setxattr("acl", accessACL, groupReads, 0))
	runtime.LockOSThread() // root may set any group, so this thread accesses files as nobody
	defer runtime.UnlockOSThread()
	syscall.Setfsuid(65534)
	defer syscall.Setfsuid(0)

	for _, name := range []string{"shared", "acl"} {
		f, err := atomicfile.Create(name, atomicfile.Options{Mode: 0o600, ReferencePath: name})
		must(t, err)
		must(t, f.Commit())
	}
	must(t, atomicfile.Write("public", []byte("new"), 0o644))
	checkAccess(t, "shared", 0o600, nil)
	checkAccess(t, "acl", 0o640, readerACL())
	checkAccess(t, "public", 0o644, nil)
}
