//go:build unix

package transport

import "syscall"

// openFileLimit returns how many files and connections this process may have open. The connection
// limits are reduced if that number is small (see [capByFileLimit]).
func openFileLimit() int {
	var limit syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit); err != nil {
		return 1024 // the usual default on Linux
	}
	// Cap the value, because an unlimited RLIMIT_NOFILE may not fit in an int.
	return int(min(limit.Cur, 1<<20))
}
