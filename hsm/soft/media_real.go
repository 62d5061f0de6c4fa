//go:build !faults

package soft

// withFaults returns the disk unchanged. A build with the tag "faults" puts a layer that
// fails on purpose between a device and its disk: see media_faults.go.
func withFaults(d *disk) media { return d }
