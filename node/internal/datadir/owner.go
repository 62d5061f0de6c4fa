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
	const rootUID = 0
	identity, err := os.Lstat(filepath.Join(dir, "identity"))
	if err != nil || os.Geteuid() != rootUID || atomicfile.OwnerOf(identity).User == rootUID {
		return nil
	}
	dataDir, err := os.OpenRoot(dir)
	if err != nil {
		return err
	}
	defer dataDir.Close()
	owner := atomicfile.OwnerOf(identity)
	return fs.WalkDir(dataDir.FS(), ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil || name == "." || (!entry.IsDir() && !entry.Type().IsRegular()) {
			return err // nil for an entry that is merely skipped
		}
		file, err := dataDir.Open(name)
		if err != nil {
			return err
		}
		defer file.Close()
		info, err := file.Stat()
		if err != nil {
			return err
		}
		hasOtherLinks := !info.IsDir() && info.Sys().(*syscall.Stat_t).Nlink > 1
		if atomicfile.OwnerOf(info).User != rootUID || hasOtherLinks {
			return nil
		}
		return file.Chown(owner.User, owner.Group)
	})
}
