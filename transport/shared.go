package transport

import (
	"context"
	"fmt"
	"net"
	"sync"
)

// Shared is a [Network] that lets an embedded node use the port of its host program, the program
// that the node runs in. The host program accepts all connections, recognises by its own means
// those that are meant for the node, and passes them to [Shared.Deliver]. It also dials on the
// node's behalf, in a way that the host program at the other end recognises.
//
// The host program need not authenticate these connections, and the node does not rely on it. The
// node runs its own TLS inside each connection, which the host program cannot turn off.
//
// Other members can reach the node on the shared port because they dial through their host
// programs. The nodectl command and other API clients start directly with a TLS handshake, which the
// host program may not recognise. There are three ways to serve them:
//
//   - The host program delivers such connections too.
//   - The node has a separate port for its API (node.Config.APIListen).
//   - nodectl uses the node's Unix socket, and each client has a client.Config.Dial function that
//     connects as the host program does.
type Shared struct {
	addr advertiseAddr
	dial func(ctx context.Context, addr string) (net.Conn, error)

	mu       sync.Mutex
	listener *queueListener // the most recent listener on addr, possibly closed; nil before the first
}

// NewShared returns the network of a host program that others reach at addr, given as host:port.
// The dial function must open a connection that the remote host program passes to its own
// [Shared.Deliver].
func NewShared(addr string, dial func(ctx context.Context, addr string) (net.Conn, error)) *Shared {
	return &Shared{addr: advertiseAddr(addr), dial: dial}
}

// Deliver passes an incoming connection to the node. The host program must not have read anything
// from conn except the bytes that the remote dial function wrote.
//
// Deliver does not wait for the node. If no node is listening, or too many connections are already
// waiting to be accepted, it closes conn and returns an error. If the node stops before it has
// accepted conn, conn is closed too.
func (s *Shared) Deliver(conn net.Conn) error {
	// Enqueue under the lock, so that conn cannot arrive after sharedListener.Close has emptied the queue.
	err := net.ErrClosed
	s.mu.Lock()
	if s.listener != nil {
		err = s.listener.enqueue(conn)
	}
	s.mu.Unlock()

	if err != nil {
		conn.Close()
	}
	return err
}

// Listen implements [Network]. For the shared address, it returns a listener that yields the
// connections passed to [Shared.Deliver]. Only one such listener can be open at a time. For any
// other address, such as a separate API port, it opens an ordinary TCP listener.
func (s *Shared) Listen(addr string) (net.Listener, error) {
	if addr != s.addr.String() {
		return TCP().Listen(addr)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.listener != nil && !s.listener.isClosed() {
		return nil, fmt.Errorf("transport: another node is already listening on the shared port %s; "+
			"stop that node first, or use another port", addr)
	}
	s.listener = newQueueListener(s.addr)
	return sharedListener{s.listener, s}, nil
}

// A sharedListener is the listener on the address of a [Shared]. A [Server] tracks a connection only
// once it has accepted it, so the listener itself must close those that are still queued.
type sharedListener struct {
	*queueListener
	shared *Shared
}

// Close closes the listener and the connections that have been delivered but not accepted.
func (l sharedListener) Close() error {
	l.shared.mu.Lock()
	err := l.queueListener.Close()
	l.shared.mu.Unlock()
	for {
		select {
		case conn := <-l.conns:
			conn.Close()
		default:
			return err
		}
	}
}

// Addr returns the shared address that was passed to [NewShared].
func (s *Shared) Addr() string { return s.addr.String() }

// Dial implements [Network] by calling the host program's dial function.
func (s *Shared) Dial(ctx context.Context, addr string) (net.Conn, error) { return s.dial(ctx, addr) }
