package nodecmd

import "golang.org/x/sys/unix"

// clockUnsynchronised reports whether the kernel considers the system clock unsynchronised.
func clockUnsynchronised() bool {
	state, err := unix.Adjtimex(&unix.Timex{}) // with no mode bits set, the call changes nothing
	return err == nil && state == unix.TIME_ERROR
}
