// Package unixsocket creates Unix sockets that are restricted to their owner or a group, and identifies the processes
// that connect to them. Start with [Listen].
package unixsocket

import (
	"errors"
	"fmt"
	"io/fs"
	"math"
	"net"
	"os"
	"syscall"
)

// maxPathLen is the maximum length of a Unix socket's path on Linux, in bytes.
const maxPathLen = 107

// Peer identifies the process at the other end of a connection. See [PeerCredentials].
type Peer struct{ PID, UID int }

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

	syscall.ForkLock.RLock() // no child process may inherit the socket
	fd, err := syscall.Socket(syscall.AF_UNIX, syscall.SOCK_STREAM, 0)
	if err == nil {
		syscall.CloseOnExec(fd)
	}
	syscall.ForkLock.RUnlock()
	if err != nil {
		return nil, os.NewSyscallError("socket", err)
	}
	socket := os.NewFile(uintptr(fd), path)
	defer socket.Close() // the listener has its own descriptor

	if err := syscall.Bind(fd, &syscall.SockaddrUnix{Name: path}); err != nil {
		address := &net.UnixAddr{Net: "unix", Name: path}
		return nil, &net.OpError{Op: "listen", Net: "unix", Addr: address, Err: os.NewSyscallError("bind", err)}
	}
	listener, err := chmodAndListen(socket, mode)
	if err != nil {
		_ = os.Remove(path) // if the file remains, the next Listen replaces it
		return nil, err
	}
	listener.SetUnlinkOnClose(true)
	return listener, nil
}

// chmodAndListen sets the mode of a bound socket's file before the socket accepts connections. With [net.Listen],
// other users could connect before the mode is set, and only Linux can set it before the socket is bound.
func chmodAndListen(socket *os.File, mode fs.FileMode) (*net.UnixListener, error) {
	if err := os.Chmod(socket.Name(), mode); err != nil {
		return nil, err
	}
	const backlog = math.MaxInt16 // the kernel lowers this to its own limit
	if err := syscall.Listen(int(socket.Fd()), backlog); err != nil {
		return nil, os.NewSyscallError("listen", err)
	}
	listener, err := net.FileListener(socket)
	if err != nil {
		return nil, err
	}
	return listener.(*net.UnixListener), nil
}

// CheckPath returns an error if path is too long for a Unix socket.
func CheckPath(path string) error {
	if len(path) > maxPathLen {
		return fmt.Errorf("the socket path is longer than %d bytes: use a shorter path", maxPathLen)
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
		return false, errors.New("the path exists and is not a socket: move the file away, or use another path")
	}
	conn, err := net.Dial("unix", path)
	if err == nil {
		conn.Close()
		return false, errors.New("another process is listening on the socket: stop that process, or use another path")
	}
	if !errors.Is(err, syscall.ECONNREFUSED) && !errors.Is(err, fs.ErrPermission) {
		return false, fmt.Errorf("another process may be using the socket: %w", err)
	}
	return true, nil
}
