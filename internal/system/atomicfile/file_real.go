//go:build !faults

package atomicfile

import (
	"io/fs"
	"os"
)

// A build with the tag "faults" has functions that tear files instead: see
// file_faults.go. These are the system's.

type handle = os.File

func openFile(path string, flags int, mode fs.FileMode) (*os.File, error) {
	return os.OpenFile(path, flags, mode)
}

func renameFile(from, to string) error { return os.Rename(from, to) }
