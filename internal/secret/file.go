package secret

import (
	"errors"
	"os"
	"path/filepath"

	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
)

// WriteFile atomically creates or replaces a file that only its owner may read and write. See
// [atomicfile.Write].
func WriteFile(path string, content []byte) error { return atomicfile.Write(path, content, 0o600) }

// WriteNewFile creates a file with the given content, and fails if the file already exists.
//
// It syncs the file and its directory before returning, because the file may be on a USB stick
// that the user unplugs immediately afterwards. If a step fails after the file was created, the
// file is removed.
func WriteNewFile(path string, content []byte, mode os.FileMode) error {
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, mode)
	if err != nil {
		return err
	}
	_, writeErr := file.Write(content)
	syncErr := file.Sync()
	closeErr := file.Close()
	err = errors.Join(writeErr, syncErr, closeErr)
	if err == nil {
		err = atomicfile.SyncDir(filepath.Dir(path))
	}
	if err != nil {
		// The file may be incomplete. O_EXCL guarantees that this call created it.
		removeErr := os.Remove(path)
		return errors.Join(err, removeErr)
	}
	return nil
}
