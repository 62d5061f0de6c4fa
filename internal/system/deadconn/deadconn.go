// Package deadconn makes the kernel abort TCP connections whose packets are silently dropped, for example by a
// firewall that has lost their state. By default, the kernel retransmits unacknowledged data for about 15 minutes.
package deadconn

import (
	"net"
	"time"
)

// SetTimeout makes conn fail once the peer has acknowledged nothing for approximately timeout, which must be at least
// two seconds. It does nothing unless conn is a [*net.TCPConn].
//
// Keep-alive probes detect a dead peer on an idle connection. On Linux, the timeout also applies while data is being
// sent, so a peer that stops reading for that long is treated as dead too.
func SetTimeout(conn net.Conn, timeout time.Duration) {
	tcp, ok := conn.(*net.TCPConn)
	if !ok {
		return
	}

	// Probe once a second during the second half of the timeout. Errors are ignored: a system that does not support
	// an option uses its default, and the connection still works.
	idle := (timeout / 2).Truncate(time.Second)
	_ = tcp.SetKeepAliveConfig(net.KeepAliveConfig{
		Enable: true, Idle: idle, Interval: time.Second, Count: int((timeout - idle) / time.Second),
	})
	setUserTimeout(tcp, timeout)
}
