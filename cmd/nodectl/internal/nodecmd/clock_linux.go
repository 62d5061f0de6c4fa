package nodecmd

import "golang.org/x/sys/unix"

func clockUnsynchronised() bool {
	state, err := unix.Adjtimex(&unix.Timex{}) // only reads
	return err == nil && state == unix.TIME_ERROR
}
