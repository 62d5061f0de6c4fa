//go:build !linux

package secret

func allocatePages(n int) []byte { return make([]byte, n) }

func (m *mapping) free() {
	Wipe(m.data)
	m.data = nil
}

// HasUnlockedMemory reports whether some secret of this process could not be locked in
// memory. Locking is implemented on Linux only.
func HasUnlockedMemory() bool { return true }

// HardenProcess does nothing on this system.
func HardenProcess() error { return nil }

// SetNonDumpable does nothing on this system.
func SetNonDumpable() error { return nil }
