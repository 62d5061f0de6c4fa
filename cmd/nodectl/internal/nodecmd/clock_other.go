//go:build !linux

package nodecmd

// clockUnsynchronised returns false, because the check is implemented only on Linux.
func clockUnsynchronised() bool { return false }
