//go:build !faults

package ceremony

// injectMisbehaviour does nothing in a normal build. With the build tag "faults", it lets tests make
// this node act as a malicious member (see faults.go).
func (m *Manager) injectMisbehaviour() {}
