//go:build !linux

package auditsink

import "net"

// hasUnackedData returns false, because the TCP send queue is inspected only on Linux.
func hasUnackedData(net.Conn) bool { return false }
