//go:build !faults

package ceremony

// injectMisbehaviour does nothing in a build without the tag "faults".
func (c *Manager) injectMisbehaviour() {}
