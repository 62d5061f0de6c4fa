//go:build !linux

package deadconn

import (
	"net"
	"time"
)

func setUserTimeout(*net.TCPConn, time.Duration) {}

// IsIdle always returns false, because the check is implemented only on Linux.
func IsIdle(net.Conn) bool { return false }
