package secret

import "golang.org/x/sys/unix"

// disableEcho makes a terminal show nothing of what is typed until restore is called.
func disableEcho(fd int) (restore func()) {
	before, err := unix.IoctlGetTermios(fd, unix.TCGETS)
	if err != nil {
		return func() {}
	}
	silent := *before
	silent.Lflag &^= unix.ECHO
	unix.IoctlSetTermios(fd, unix.TCSETS, &silent)
	return func() { unix.IoctlSetTermios(fd, unix.TCSETS, before) }
}
