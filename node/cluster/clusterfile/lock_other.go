//go:build !(linux || darwin || freebsd || netbsd || openbsd)

package clusterfile

// TryLock does nothing on a system without flock. Each file is still replaced atomically.
func TryLock(string) (unlock func(), busy bool) { return func() {}, false }
