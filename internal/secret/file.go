package secret

import (
	"errors"
	"os"
	"path/filepath"

	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
)

// WriteFile is [atomicfile.Write] for a file that only its owner may read.
func WriteFile(path string, content []byte) error { return atomicfile.Write(path, content, 0o600) }

// WriteNewFile writes a new file, and fails if it exists. The file is on disk when WriteNewFile
// returns, since a stick may be pulled out next.
func WriteNewFile(path string, content []byte, mode os.FileMode) error {
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, mode)
	if err != nil {
		return err
	}
	_, err = file.Write(content)
	err = errors.Join(err, file.Sync(), file.Close())
	if err == nil {
		err = atomicfile.SyncFolder(filepath.Dir(path))
	}
	if err != nil {
		return errors.Join(err, os.Remove(path)) // made here, and incomplete
	}
	return nil
}
