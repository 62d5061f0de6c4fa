//go:build !linux

package atomicfile

import "io/fs"

// copyACL does nothing: ACLs are only copied on Linux.
func (*File) copyACL(string, fs.FileMode) (copied bool, err error) { return false, nil }
