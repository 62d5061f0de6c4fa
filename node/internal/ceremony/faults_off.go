//go:build !faults

package ceremony

// patch does nothing in a build without the tag "faults".
func (c *Ceremonies) patch() {}
