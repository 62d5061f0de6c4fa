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

// maxTempBaseLen limits how much of a file's name is repeated in the name of its temporary file, so that the latter
// stays within the 255 bytes that file systems allow.
const maxTempBaseLen = 220

// Options control how a file is replaced.
type Options struct {
	// Mode is the mode of a new file, before the umask. A mode without group and other bits, such as 0600, marks
	// the content as private: the file then does not inherit such bits from the file that it replaces.
	Mode fs.FileMode
	// ReferencePath names a file whose owner, mode and ACL are copied. They take precedence over Mode and over the
	// attributes of the replaced file. ReferencePath is ignored if that file does not exist.
	ReferencePath string
	// TempName is a fixed name for the temporary file, which has a random name by default. Set it only if a single
	// process writes the file.
	TempName string
}

// Owner holds the numeric IDs of a file's user and group.
type Owner struct{ User, Group int }

// A File is a temporary file in the same directory as its target. [File.Commit] renames it over the target.
type File struct {
	*handle        // an os.File, or a wrapper that injects faults in test builds
	path    string // as the caller passed it
	target  string // path with its symbolic links resolved

	finished bool // whether Finish has succeeded
}

// Create opens a temporary file that will replace the file at path. It follows symbolic links as [Resolve] does.
// The caller should defer [File.Discard], write the content, and call [File.Commit].
func Create(path string, o Options) (*File, error) {
	target, err := Resolve(path)
	if err != nil {
		return nil, err
	}
	old, _ := os.Lstat(target) // nil if the target does not exist
	if old != nil && !old.Mode().IsRegular() {
		return nil, &fs.PathError{Op: "replace", Path: path, Err: errors.New("not a regular file")}
	}
	dir, name := filepath.Split(target)
	tempPath := dir + cmp.Or(o.TempName, tempPrefix(name)+rand.Text()+".new")
	if o.TempName != "" {
		syscall.Unlink(tempPath) // a crash may have left the file behind
	}
	file, err := openFile(tempPath, os.O_RDWR|os.O_CREATE|os.O_EXCL, o.Mode)
	if err != nil {
		return nil, explainCreate(path, target, err)
	}
	f := &File{handle: file, path: path, target: target}
	if reference, err := os.Stat(o.ReferencePath); err == nil {
		f.setOwner(OwnerOf(reference))
		f.setAccess(o.ReferencePath, OwnerOf(reference).Group, reference.Mode().Perm())
	} else if old != nil {
		private := o.Mode&0o077 == 0
		f.inheritAttributes(old, private)
	}
	return f, nil
}

// tempPrefix returns the prefix of the randomly named temporary files for a file name.
func tempPrefix(name string) string {
	return "." + strings.ToValidUTF8(name[:min(len(name), maxTempBaseLen)], "") + "."
}

// inheritAttributes copies the owner, mode and ACL of the old file to f, where that is possible and safe.
// If private is set, the group and other users get no permissions.
func (f *File) inheritAttributes(old fs.FileInfo, private bool) {
	owner, mode := OwnerOf(old), old.Mode().Perm()
	// In a shared directory such as /tmp, another user may have created the old file in order to become the owner of
	// the new one. Nothing is inherited there unless the old file belongs to this user, root or the directory's owner.
	//
	// A directory counts as shared if it is sticky or, for private content, writable by its group or by everybody.
	sharedDirBits := fs.ModeSticky
	if private {
		mode = mode&0o600 | 0o400 // the owner can always read, and can write only if the old mode allowed it
		sharedDirBits |= 0o022
	}
	if hasUntrustedOwner(old) {
		dir, err := os.Stat(filepath.Dir(f.target))
		if err != nil || (dir.Mode()&sharedDirBits != 0 && OwnerOf(dir).User != owner.User) {
			return
		}
	}

	// In two cases, f keeps the mode with which it was created. First, an empty old file with mode 0600 probably
	// comes from mktemp, so its mode is not the user's choice.
	fromMktemp := old.Size() == 0 && mode == 0o600
	// Second, if the user or group cannot be preserved, the old mode could lock out the file's readers: 0640 would
	// grant access to the new user and group instead of the old ones. A world-readable mode locks out nobody.
	ownerPreserved := f.setOwner(owner)
	if worldReadable := mode&0o004 != 0; (ownerPreserved || worldReadable) && !fromMktemp {
		f.setAccess(f.target, owner.Group, mode)
	}
}

// setAccess sets the mode, and copies the ACL of the file at source, which belongs to sourceGroup. If f belongs to
// another group, that group gets no more permissions than everybody has.
func (f *File) setAccess(source string, sourceGroup int, mode fs.FileMode) {
	groupLimit := mode & 0o007 // the most that f's group may get, as three rwx bits
	if info, err := f.Stat(); err == nil && OwnerOf(info).Group == sourceGroup {
		groupLimit = 0o007
	}
	// A mode without group and other bits disables an ACL, which is therefore never copied to a private file.
	if mode&0o077 != 0 {
		if copied, err := f.copyACL(source, groupLimit); err != nil {
			// If source has an ACL, the group bits are the ACL's mask, which limits all named users and groups.
			// Without the ACL, the same bits would grant access to f's group, so clear them.
			mode &^= 0o070
		} else if !copied { // there is no ACL, so the limit applies to the group bits
			mode &= 0o707 | groupLimit<<3
		}
	}
	f.Chmod(mode) // fails only on file systems without modes
}

// setOwner changes the user and group of f, and reports whether both are now set. It changes the group in a separate
// call, because an unprivileged member of the group may do that, but may not change the user.
func (f *File) setOwner(o Owner) bool {
	if info, err := f.Stat(); err == nil && OwnerOf(info) == o { // some sandboxes kill a process that calls chown
		return true
	}
	groupErr := f.Chown(-1, o.Group)
	userErr := f.Chown(o.User, -1)
	return groupErr == nil && userErr == nil
}

// Finish syncs and closes the temporary file, unless it has already done so. To verify the content before
// [File.Commit], call Finish and then open the file by its name. A mounted object store cannot read a file that is
// still open for writing, and may report a failed upload only when the file is closed.
func (f *File) Finish() error {
	if f.finished {
		return nil
	}
	syncErr := f.Sync()
	closeErr := f.Close()
	f.finished = syncErr == nil && closeErr == nil
	return errors.Join(syncErr, closeErr)
}

// Commit calls [File.Finish], and renames the temporary file over the target. To make the rename durable, the caller
// must call [SyncDir].
func (f *File) Commit() error {
	if err := f.Finish(); err != nil {
		return err
	}
	return explainRename(f.path, f.target, renameFile(f.Name(), f.target))
}

// Discard closes and removes the temporary file. It has no effect after a successful [File.Commit].
func (f *File) Discard() {
	f.Close()
	os.Remove(f.Name())
}

// RemoveUnfinished removes the randomly named temporary files for path that killed processes have left behind.
// It ignores errors, and causes a concurrent write to path to fail.
func RemoveUnfinished(path string) {
	path, err := Resolve(path)
	if err != nil {
		return
	}
	entries, _ := os.ReadDir(filepath.Dir(path))
	for _, entry := range entries {
		rest, found := strings.CutPrefix(entry.Name(), tempPrefix(filepath.Base(path)))
		if _, extension, _ := strings.Cut(rest, "."); found && extension == "new" {
			os.Remove(filepath.Join(filepath.Dir(path), entry.Name()))
		}
	}
}
