package auditsink

import (
	"net"
	"syscall"

	"golang.org/x/sys/unix"
)

// hasUnackedData reports whether the peer may not yet have acknowledged all data written to a TCP
// connection. It reads the size of the kernel's send queue.
func hasUnackedData(c net.Conn) bool {
	raw, err := c.(syscall.Conn).SyscallConn()
	if err != nil {
		return true
	}
	var queuedBytes int
	var ioctlErr error
	err = raw.Control(func(fd uintptr) { queuedBytes, ioctlErr = unix.IoctlGetInt(int(fd), unix.SIOCOUTQ) })
	if err != nil {
		return true // the connection is closed
	}
	return ioctlErr == nil && queuedBytes != 0 // some sandboxes do not support the ioctl
}
