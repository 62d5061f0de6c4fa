// Package unixsocket opens Unix sockets to which only their own user, or a group, can connect.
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

// Peer is the process at the other end, as the kernel knows it.
type Peer struct{ PID, UID, GID int }

// Listen opens a socket with this mode. It replaces a socket that a crash left behind.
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
	// The socket is created without rights for others: if they were removed
	// afterwards, others could connect in between.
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

// CheckPath refuses a path that is too long for a socket.
func CheckPath(path string) error {
	if len(path) > maxPathLen {
		return fmt.Errorf("the path of a socket is longer than %d bytes: set a shorter one", maxPathLen)
	}
	return nil
}

// IsStale tells whether there is a socket on which no process listens any more.
// Anything else that exists at its path is an error.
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
	if conn, err := net.Dial("unix", path); err == nil {
		conn.Close()
		return false, errors.New("another process answers there: stop it, or set another path")
	}
	return true, nil
}
