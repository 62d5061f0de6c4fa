//go:build !unix

package atomicfile

import "io/fs"

// OwnerOf returns the same for all files, on a system where they have no numeric owner.
func OwnerOf(fs.FileInfo) Owner { return Owner{} }

// HardLinks returns 1, since this system does not report the number of a file's names.
func HardLinks(fs.FileInfo) int { return 1 }
