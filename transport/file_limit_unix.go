//go:build unix

package transport

import "syscall"

// openFileLimit returns how many files and connections this process may have open. The connection
// limits are reduced if that number is small (see [capByFileLimit]).
func openFileLimit() int {
	const (
		fallbackLimit = 1024    // the usual default on Linux
		maxLimit      = 1 << 20 // an unlimited RLIMIT_NOFILE may not fit in an int
	)
	var limit syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit); err != nil {
		return fallbackLimit
	}
	return int(min(limit.Cur, maxLimit))
}
