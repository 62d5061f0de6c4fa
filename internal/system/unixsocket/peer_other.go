//go:build !linux

package unixsocket

import (
	"net"
	"os"
)

// PeerCredentials returns this process's own user: the kernel is not asked here, and the
// socket's mode alone decides who may connect.
func PeerCredentials(*net.UnixConn) (Peer, error) {
	return Peer{UID: os.Geteuid(), GID: os.Getegid()}, nil
}
