//go:build !faults

package atomicfile

import (
	"io/fs"
	"os"
)

// This file calls package os directly. With the build tag "faults", file_faults.go replaces it and injects faults.

type handle = os.File

func openFile(path string, flags int, mode fs.FileMode) (*os.File, error) {
	return os.OpenFile(path, flags, mode)
}

func renameFile(from, to string) error { return os.Rename(from, to) }
