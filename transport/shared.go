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
// programs. The nodectl command cannot, because it starts directly with a TLS handshake. Unless the
// host program delivers such connections too, give the node a separate port for its API
// (node.Config.APIListen). Without one, nodectl can reach the node only through its Unix socket,
// and clients need a client.Config.Dial function that connects as the host program does.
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
// waiting to be accepted, it closes conn and returns an error.
func (s *Shared) Deliver(conn net.Conn) error {
	s.mu.Lock()
	listener := s.listener
	s.mu.Unlock()

	err := net.ErrClosed
	if listener != nil {
		err = listener.enqueue(conn)
	}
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
		return nil, fmt.Errorf("transport: another node listens on the shared port %s", addr)
	}
	s.listener = newQueueListener(s.addr)
	return s.listener, nil
}

// Addr returns the shared address that was passed to [NewShared].
func (s *Shared) Addr() string { return s.addr.String() }

// Dial implements [Network] by calling the host program's dial function.
func (s *Shared) Dial(ctx context.Context, addr string) (net.Conn, error) { return s.dial(ctx, addr) }
