//go:build !(linux || darwin || freebsd || netbsd || openbsd)

package clusterfile

// Lock does nothing on a system without flock. Each file is still replaced atomically.
func Lock(string) (unlock func()) { return func() {} }
