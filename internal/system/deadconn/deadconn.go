// Package deadconn makes the kernel end TCP connections whose packets are dropped, as by a firewall
// that has forgotten them. By default it sends unacknowledged data again for a quarter of an hour.
package deadconn

import (
	"net"
	"time"
)

// SetTimeout makes a connection fail when the other host has acknowledged nothing for about this long,
// which is two seconds or more. A connection without traffic is probed, so that it fails as soon. Systems
// other than Linux notice only that case. A receiver that stops reading for this long counts as dead.
// After does nothing with connections other than TCP.
func SetTimeout(conn net.Conn, timeout time.Duration) {
	tcp, ok := conn.(*net.TCPConn)
	if !ok {
		return
	}
	// A system that lacks an option keeps its default, with which the connection works too.
	idle := (timeout / 2).Truncate(time.Second)
	_ = tcp.SetKeepAliveConfig(net.KeepAliveConfig{Enable: true, Idle: idle, Interval: time.Second, Count: int((timeout - idle) / time.Second)})
	setUserTimeout(tcp, timeout)
}
