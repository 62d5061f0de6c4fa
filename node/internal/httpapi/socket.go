package httpapi

import (
	"context"
	"fmt"
	"net"
	"os"

	"github.com/keycustodian/keycustodian/internal/system/accept"
	"github.com/keycustodian/keycustodian/internal/system/unixsocket"
)

// StartSocket serves the API on the unix socket for local administration, if a path is configured. The socket has
// mode 0600, and accepts only root and this process's user. The data directory must already be locked, so that an
// existing socket can be assumed to be left over from a crash.
func (s *Server) StartSocket() error {
	s.socket = s.newHTTPServer(identifySocketCaller)
	path := s.settings.Socket
	if path == "" {
		return nil
	}
	listener, err := unixsocket.Listen(path, 0o600)
	if err != nil {
		return &SocketError{path, err}
	}
	restricted := &ownerListener{UnixListener: listener, onReject: func(why error) {
		s.node.Logger().Warn("socket: refused a connection; only root and the node's user may connect", "reason", why)
	}}
	s.node.Go(func(context.Context) { s.run(s.socket, accept.WithRetry(restricted, s.node.Logger())) })
	return nil
}

// DialSocket returns an in-memory connection that is served like a connection to the unix socket.
// [Server.StartSocket] must have been called.
func (s *Server) DialSocket() (net.Conn, error) {
	clientConn, serverConn := net.Pipe()
	listener := &singleConnListener{conn: serverConn}
	// Serve returns as soon as the second Accept fails, but the first connection continues to be served.
	// If Serve did not accept it, the server is closed.
	if err := s.socket.Serve(listener); listener.conn != nil {
		return nil, &net.OpError{Op: "dial", Net: "unix", Err: err}
	}
	return clientConn, nil
}

// singleConnListener is a listener that accepts one connection and then fails.
type singleConnListener struct{ conn net.Conn }

func (l *singleConnListener) Close() error   { return nil }
func (l *singleConnListener) Addr() net.Addr { return &net.UnixAddr{Net: "unix"} }

func (l *singleConnListener) Accept() (conn net.Conn, err error) {
	if l.conn == nil {
		return nil, net.ErrClosed
	}
	conn, l.conn = l.conn, nil
	return conn, nil
}

// ownerListener accepts connections only from root and this process's user. The socket's file mode should already
// ensure that, but it can be changed by mistake.
type ownerListener struct {
	*net.UnixListener
	onReject func(error)
}

func (l *ownerListener) Accept() (net.Conn, error) {
	for {
		conn, err := l.AcceptUnix()
		if err != nil {
			return nil, err
		}
		peer, err := unixsocket.PeerCredentials(conn)
		if err == nil && (peer.UID == 0 || peer.UID == os.Geteuid()) {
			return conn, nil
		}
		if err == nil {
			err = fmt.Errorf("the caller has user ID %d", peer.UID)
		}
		l.onReject(err)
		conn.Close()
	}
}

// SocketError reports that the unix socket could not be opened at the configured path.
type SocketError struct {
	Path string
	Err  error
}

func (e *SocketError) Error() string { return fmt.Sprintf("node: socket %s: %v", e.Path, e.Err) }
func (e *SocketError) Unwrap() error { return e.Err }
