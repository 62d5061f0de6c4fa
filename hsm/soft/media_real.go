//go:build !faults

package soft

// withFaults returns d unchanged. In a build with the tag "faults", the version in media_faults.go adds
// fault injection.
func withFaults(d *disk) media { return d }
