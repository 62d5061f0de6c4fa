//go:build !unix

package transport

// openFileLimit returns how many files and connections this process may have open. Systems other
// than Unix have no RLIMIT_NOFILE, so it returns a number that is too large to reduce any of the
// connection limits (see [capByFileLimit]).
func openFileLimit() int { return 1 << 20 }
