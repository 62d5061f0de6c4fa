//go:build !linux

package nodecmd

// clockUnsynchronised cannot tell on this system.
func clockUnsynchronised() bool { return false }
