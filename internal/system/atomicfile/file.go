package atomicfile

import (
	"cmp"
	"crypto/rand"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
)

// maxTempBaseLen keeps the name of a temporary file within the 255 bytes that file systems allow.
const maxTempBaseLen = 220

// Options say how a file is replaced.
type Options struct {
	// Mode is that of a new file, before the umask. With 0600 the content is private, and never gets a wider mode.
	Mode fs.FileMode
	// ReferencePath is the path of a file whose owner, mode and ACL are used instead of Mode and those of the replaced file.
	// It is ignored if that file does not exist.
	ReferencePath string
	// TempName is a fixed name for the unfinished file, where only one process writes. By default it is random.
	TempName string
}

// Owner has the numeric IDs of a file's user and group.
type Owner struct{ User, Group int }

// File is the next content of a file. It lies beside that file until Commit.
type File struct {
	*handle
	path   string // as the caller passed it
	target string // path with its symbolic links resolved
}

// Create begins to replace the file that path leads to: see [Resolve]. The caller defers Discard.
func Create(path string, o Options) (*File, error) {
	target, err := Resolve(path)
	if err != nil {
		return nil, err
	}
	old, _ := os.Lstat(target) // nil if there is none
	if old != nil && !old.Mode().IsRegular() {
		return nil, &fs.PathError{Op: "replace", Path: path, Err: errors.New("not a regular file")}
	}
	dir, name := filepath.Split(target)
	name = strings.ToValidUTF8(name[:min(len(name), maxTempBaseLen)], "")
	tempPath := dir + cmp.Or(o.TempName, "."+name+"."+rand.Text()+".new")
	if o.TempName != "" {
		syscall.Unlink(tempPath) // left by a crash
	}
	file, err := openFile(tempPath, os.O_RDWR|os.O_CREATE|os.O_EXCL, o.Mode)
	if err != nil {
		return nil, explainCreate(path, target, err)
	}
	f := &File{file, path, target}
	if reference, err := os.Stat(o.ReferencePath); err == nil {
		f.setOwner(OwnerOf(reference))
		f.setAccess(o.ReferencePath, OwnerOf(reference).Group, reference.Mode().Perm())
	} else if old != nil {
		f.inheritAttributes(old, o.Mode&0o077 == 0)
	}
	return f, nil
}

// inheritAttributes takes over the owner, the mode and the ACL of the old file, where that is possible and safe.
func (f *File) inheritAttributes(old fs.FileInfo, private bool) {
	owner, mode := OwnerOf(old), old.Mode().Perm()
	sharedDirBits := fs.ModeSticky // the bits of a folder in which another user may have made the file in order to get ours
	if private {
		mode, sharedDirBits = mode&0o600|0o400, sharedDirBits|0o022
	}
	if hasUntrustedOwner(old) {
		dir, err := os.Stat(filepath.Dir(f.target))
		if err != nil || dir.Mode()&sharedDirBits != 0 && OwnerOf(dir).User != owner.User {
			return
		}
	}
	fromMktemp := old.Size() == 0 && mode == 0o600 // nobody has chosen that mode
	// Under another owner, a narrow mode would lock the file's readers out.
	if ownerSet := f.setOwner(owner); (ownerSet || mode&0o004 != 0) && !fromMktemp {
		f.setAccess(f.target, owner.Group, mode)
	}
}

// setAccess sets the mode, and copies the ACL of the file at source, which belongs to sourceGroup. If f belongs to
// another group, that group gets no more permissions than everybody has.
//
// If a file has an ACL, the group bits of its mode are the ACL's mask, which limits all named users and groups.
// Without the ACL, the same bits would grant access to the file's group, so they are cleared if the copy fails. A mode
// without group and other bits disables an ACL, which is therefore never copied to a private file.
func (f *File) setAccess(source string, sourceGroup int, mode fs.FileMode) {
	groupLimit := mode & 0o007
	if info, err := f.Stat(); err == nil && OwnerOf(info).Group == sourceGroup {
		groupLimit = 0o007
	}
	if mode&0o077 != 0 {
		if copied, err := f.copyACL(source, groupLimit); err != nil {
			mode &^= 0o070
		} else if !copied {
			mode &= 0o707 | groupLimit<<3
		}
	}
	f.Chmod(mode) // fails only on file systems without modes
}

// setOwner sets the group separately, since its members may do that. It reports whether both are set.
func (f *File) setOwner(o Owner) bool {
	if info, err := f.Stat(); err == nil && OwnerOf(info) == o { // some sandboxes kill a process that calls chown
		return true
	}
	return errors.Join(f.Chown(-1, o.Group), f.Chown(o.User, -1)) == nil
}

// Commit syncs and closes the file, and gives it its name. The name is durable after [SyncDir].
func (f *File) Commit() error {
	if err := errors.Join(f.Sync(), f.Close()); err != nil {
		return err
	}
	return explainRename(f.path, f.target, renameFile(f.Name(), f.target))
}

// Discard removes the file, unless it was committed.
func (f *File) Discard() {
	f.Close()
	os.Remove(f.Name())
}

// RemoveUnfinished removes, as far as it can, the files that killed processes have left beside path. A write to path
// that is in progress fails.
func RemoveUnfinished(path string) {
	entries, _ := os.ReadDir(filepath.Dir(path))
	for _, entry := range entries {
		rest, found := strings.CutPrefix(entry.Name(), "."+filepath.Base(path)+".")
		if _, extension, _ := strings.Cut(rest, "."); found && extension == "new" {
			os.Remove(filepath.Join(filepath.Dir(path), entry.Name()))
		}
	}
}
