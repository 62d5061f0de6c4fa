//go:build !faults

// Package fault lets a test kill or suspend the process at a named point in the code, a failpoint. It is
// active only in builds with the tag "faults", and does nothing in this one.
package fault

// Failpoint does nothing in a build without the tag "faults".
func Failpoint(string) {}
