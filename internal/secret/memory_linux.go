package secret

import (
	"os"

	"golang.org/x/sys/unix"
)

// allocatePages returns zeroed memory for a secret of n bytes, rounded up to whole pages. The
// memory is mapped outside the Go heap, locked so that it cannot be swapped out, and excluded from
// core dumps.
//
// These protections are best effort. If the memory cannot be mapped or locked, allocatePages
// returns unlocked memory. See also [CanBeSwapped].
func allocatePages(n int) []byte {
	pageSize := os.Getpagesize()
	size := (n + pageSize - 1) / pageSize * pageSize
	if size == 0 {
		return nil
	}
	data, err := unix.Mmap(-1, 0, size, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON)
	if err != nil {
		// The process may have run out of address space or mappings. Fall back to the Go heap.
		return make([]byte, size)
	}
	unix.Mlock(data)
	unix.Madvise(data, unix.MADV_DONTDUMP)
	return data
}

// free wipes and unmaps the memory that [allocatePages] returned. A second call does nothing.
func (m *mapping) free() {
	if m.data == nil {
		return
	}
	Wipe(m.data)
	unix.Munmap(m.data) // fails harmlessly if the memory came from the Go heap
	m.data = nil
}

// HardenProcess protects the memory of this process from core dumps and from other processes of
// the same user: it sets RLIMIT_CORE to 0 and calls [SetNonDumpable]. It also raises the soft limit
// on locked memory to the hard limit. Call it once at startup, before any secret is read.
func HardenProcess() error {
	var limit unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_MEMLOCK, &limit); err == nil && limit.Cur < limit.Max {
		limit.Cur = limit.Max
		unix.Setrlimit(unix.RLIMIT_MEMLOCK, &limit) // locking is best effort
	}
	if err := unix.Setrlimit(unix.RLIMIT_CORE, &unix.Rlimit{}); err != nil {
		return err
	}
	return SetNonDumpable()
}

// SetNonDumpable clears the dumpable attribute of this process, which prevents core dumps and stops
// unprivileged processes from attaching with ptrace. Unlike the resource limits that
// [HardenProcess] also sets, the attribute is not inherited by programs that this process executes.
func SetNonDumpable() error { return unix.Prctl(unix.PR_SET_DUMPABLE, 0, 0, 0, 0) }
