package secret

import "golang.org/x/sys/unix"

// disableEcho stops the terminal fd from displaying what is typed, and returns a function that
// restores the previous settings. Errors are ignored: if fd is not a terminal, nothing changes.
func disableEcho(fd int) (restore func()) {
	original, err := unix.IoctlGetTermios(fd, unix.TCGETS)
	if err != nil {
		return func() {}
	}
	noEcho := *original
	noEcho.Lflag &^= unix.ECHO
	unix.IoctlSetTermios(fd, unix.TCSETS, &noEcho)
	return func() { unix.IoctlSetTermios(fd, unix.TCSETS, original) }
}

// discardInput discards what has been typed at the terminal fd but not read yet. Errors are ignored.
func discardInput(fd int) { unix.IoctlSetInt(fd, unix.TCFLSH, unix.TCIFLUSH) }
