//go:build !linux

package unixsocket

import (
	"net"
	"os"
)

// PeerCredentials returns the user and group IDs of the current process. On systems other than Linux it does not
// query the kernel for the peer, so the socket's file mode alone decides who may connect.
func PeerCredentials(*net.UnixConn) (Peer, error) {
	return Peer{UID: os.Geteuid()}, nil
}
