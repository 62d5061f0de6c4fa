//go:build !linux

package deadconn

import (
	"net"
	"time"
)

func setUserTimeout(*net.TCPConn, time.Duration) {}

// IsIdle is always false: only the version for Linux can tell.
func IsIdle(net.Conn) bool { return false }
