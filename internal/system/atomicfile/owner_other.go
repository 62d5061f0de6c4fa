//go:build !unix

package atomicfile

import "io/fs"

// OwnerOf returns the zero Owner, because files have no numeric owner on this system.
func OwnerOf(fs.FileInfo) Owner { return Owner{} }

// HardLinks returns 1, because this system does not report link counts.
func HardLinks(fs.FileInfo) int { return 1 }
