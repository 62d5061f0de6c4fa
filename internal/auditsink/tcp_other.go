//go:build !linux

package auditsink

import "net"

// hasUnackedData reports false: only Linux is asked what the other host has acknowledged.
func hasUnackedData(net.Conn) bool { return false }
