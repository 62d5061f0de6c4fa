//go:build !faults

// Package fault kills or stops the process at an exact point, in a build with the tag "faults" and
// if a test has ordered it. In this build it does nothing.
package fault

// Failpoint does nothing in a build without the tag "faults".
func Failpoint(string) {}
