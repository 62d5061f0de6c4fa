//go:build !linux

package atomicfile

// copyACL does nothing: ACLs are only copied on Linux.
func (*File) copyACL(string) error { return nil }
