//go:build !unix

package secret

import (
	"errors"
	"os"
)

// hasUnixPermissions says whether a file's permission bits mean something on this system.
const hasUnixPermissions = false

func dupDescriptor(int) (*os.File, error) {
	return nil, errors.New("descriptors are not inherited on this system: use file: or prompt")
}
