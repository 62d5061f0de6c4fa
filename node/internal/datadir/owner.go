package datadir

import (
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
)

// RestoreOwner transfers the root-owned files in a stopped node's data directory to the owner of the identity file.
// Without it, the node could not start after root has run a command on the directory. It does nothing unless the
// process runs as root and the identity file belongs to another user.
//
// It skips symbolic links and files with several hard links, so that it changes nothing outside the directory.
func RestoreOwner(dir string) error {
	identity, err := os.Lstat(filepath.Join(dir, "identity"))
	if err != nil || os.Geteuid() != 0 || atomicfile.OwnerOf(identity).User == 0 {
		return nil
	}
	root, err := os.OpenRoot(dir)
	if err != nil {
		return err
	}
	defer root.Close()
	owner := atomicfile.OwnerOf(identity)
	return fs.WalkDir(root.FS(), ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil || name == "." || (!entry.IsDir() && !entry.Type().IsRegular()) {
			return err
		}
		file, err := root.Open(name)
		if err != nil {
			return err
		}
		defer file.Close()
		info, err := file.Stat()
		if err != nil || atomicfile.OwnerOf(info).User != 0 || !info.IsDir() && info.Sys().(*syscall.Stat_t).Nlink > 1 {
			return err
		}
		return file.Chown(owner.User, owner.Group)
	})
}
