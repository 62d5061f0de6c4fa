package auditsink

import (
	"net"
	"syscall"

	"golang.org/x/sys/unix"
)

// hasUnackedData reports whether the other host may lack something that was written to a TCP
// connection.
func hasUnackedData(c net.Conn) bool {
	raw, err := c.(syscall.Conn).SyscallConn()
	if err != nil {
		return true
	}
	waiting := 0
	if raw.Control(func(fd uintptr) { waiting, err = unix.IoctlGetInt(int(fd), unix.SIOCOUTQ) }) != nil {
		return true // it is closed
	}
	return err == nil && waiting != 0 // some sandboxes lack the call
}
