//go:build !linux

package secret

// Locked memory and process hardening are implemented only on Linux. On other systems secrets are
// stored on the Go heap. They are still wiped, but they may be written to swap or to a core dump.

// allocatePages returns n zero bytes in which to store a secret.
func allocatePages(n int) []byte { return make([]byte, n) }

// free wipes the memory that [allocatePages] returned, and leaves it to the garbage collector.
// Despite the name of the type, nothing is mapped on this system.
func (m *mapping) free() {
	Wipe(m.data)
	m.data = nil
}

// HardenProcess does nothing on this system. On Linux it protects the memory of the process from
// core dumps and from other processes.
func HardenProcess() error { return nil }

// SetNonDumpable does nothing on this system. On Linux it clears the dumpable attribute of the
// process.
func SetNonDumpable() error { return nil }
