//go:build !linux

package auditsink

import "net"

// unacknowledged reports false: only Linux is asked what the other host has acknowledged.
func unacknowledged(net.Conn) bool { return false }
