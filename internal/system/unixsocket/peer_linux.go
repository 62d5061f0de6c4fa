package unixsocket

import (
	"net"

	"golang.org/x/sys/unix"
)

// PeerCredentials returns the process, user and group IDs that the kernel recorded when the peer connected.
func PeerCredentials(conn *net.UnixConn) (Peer, error) {
	raw, err := conn.SyscallConn()
	if err != nil {
		return Peer{}, err
	}
	var credentials *unix.Ucred
	var sockoptErr error
	err = raw.Control(func(fd uintptr) {
		credentials, sockoptErr = unix.GetsockoptUcred(int(fd), unix.SOL_SOCKET, unix.SO_PEERCRED)
	})
	if err != nil {
		return Peer{}, err
	}
	if sockoptErr != nil {
		return Peer{}, sockoptErr
	}
	return Peer{PID: int(credentials.Pid), UID: int(credentials.Uid)}, nil
}
