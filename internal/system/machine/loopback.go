package machine

import "net"

// IsLoopback reports whether host is "localhost" or a loopback address. It resolves no names.
func IsLoopback(host string) bool { return host == "localhost" || net.ParseIP(host).IsLoopback() }
