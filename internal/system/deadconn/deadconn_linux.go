package deadconn

import (
	"net"
	"syscall"
	"time"
)

// tcpUserTimeout is the TCP_USER_TIMEOUT option in tcp(7). Package syscall defines it only for some architectures.
const tcpUserTimeout = 0x12

// setUserTimeout limits how long transmitted data may remain unacknowledged. It ignores errors.
func setUserTimeout(conn *net.TCPConn, limit time.Duration) {
	if raw, err := conn.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) {
			_ = syscall.SetsockoptInt(int(fd), syscall.IPPROTO_TCP, tcpUserTimeout, int(limit.Milliseconds()))
		})
	}
}

// IsIdle reports, without blocking, whether conn is open and has no data to read. conn must be a [*net.TCPConn].
func IsIdle(conn net.Conn) (idle bool) {
	if raw, err := conn.(*net.TCPConn).SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) {
			_, _, err := syscall.Recvfrom(int(fd), make([]byte, 1), syscall.MSG_PEEK)
			idle = err == syscall.EAGAIN
		})
	}
	return idle
}
