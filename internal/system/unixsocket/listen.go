// Package unixsocket creates Unix sockets that are restricted to their owner or a group, and identifies the processes
// that connect to them. Start with [Listen].
package unixsocket

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

// maxPathLen is the maximum length of a Unix socket's path on Linux, in bytes.
const maxPathLen = 107

// Peer identifies the process at the other end of a connection. See [PeerCredentials].
type Peer struct{ PID, UID, GID int }

// Listen listens on a new socket at path with the given file mode. It replaces a stale socket, such as one that a
// crashed process left behind.
func Listen(path string, mode fs.FileMode) (*net.UnixListener, error) {
	if err := CheckPath(path); err != nil {
		return nil, err
	}
	if stale, err := IsStale(path); err != nil {
		return nil, err
	} else if stale {
		if err := os.Remove(path); err != nil {
			return nil, err
		}
	}

	// Restrict the socket to its owner before it is bound. If the permissions were restricted only afterwards,
	// other users could connect in the meantime.
	config := net.ListenConfig{Control: func(_, _ string, raw syscall.RawConn) error {
		var chmodErr error
		err := raw.Control(func(fd uintptr) { chmodErr = unix.Fchmod(int(fd), uint32(mode&0o600)) })
		return errors.Join(err, chmodErr)
	}}
	bound, err := config.Listen(context.Background(), "unix", path)
	if err != nil {
		return nil, err
	}
	listener := bound.(*net.UnixListener)
	if err := os.Chmod(path, mode); err != nil {
		return nil, errors.Join(err, listener.Close())
	}
	return listener, nil
}

// CheckPath returns an error if path is too long for a Unix socket.
func CheckPath(path string) error {
	if len(path) > maxPathLen {
		return fmt.Errorf("the path of a socket is longer than %d bytes: set a shorter one", maxPathLen)
	}
	return nil
}

// IsStale reports whether path is a stale socket, that is, one that refuses connections. A socket that the caller has
// no permission to connect to also counts as stale, so that one left by another user can be replaced. IsStale returns
// false if path does not exist, and an error if path is not a socket or the connection attempt has any other result.
func IsStale(path string) (bool, error) {
	info, err := os.Lstat(path)
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	if info.Mode().Type() != fs.ModeSocket {
		return false, errors.New("what exists at this path is no socket: move it away, or set another path")
	}
	conn, err := net.Dial("unix", path)
	if err == nil {
		conn.Close()
		return false, errors.New("another process answers there: stop it, or set another path")
	}
	if !errors.Is(err, syscall.ECONNREFUSED) && !errors.Is(err, fs.ErrPermission) {
		return false, fmt.Errorf("another process may be using the socket: %w", err)
	}
	return true, nil
}
