package transport

import (
	"context"
	"fmt"
	"net"
	"sync"
)

// Shared is a [Network] on a port on which another program listens. It is for a node that is
// embedded in that program. The program decides by its own means which connections are for the
// custodian, and hands those over. It also dials for the custodian, in a way that the program at
// the other end recognises.
//
// The connections need not be authenticated, and are not believed to be: the custodians' own TLS
// runs inside them, with the key of a member or client on each side. A host cannot take that
// away.
//
// Members reach the node through the shared port, since they connect by the host's dial. nodectl
// does not: it begins with a TLS handshake. Unless the host hands such connections over too, give the
// node a port of its own for the API (node.Config.APIListen). Without one, nodectl reaches the node
// only by its unix socket, and clients need a client.Config.Dial that connects as the host does.
type Shared struct {
	addr advertiseAddr
	dial func(ctx context.Context, addr string) (net.Conn, error)

	mu       sync.Mutex
	listener *queueListener // of the node that listened last; nil: none has
}

// NewShared returns the network of a host that others reach at addr, host:port. Dial must return
// a connection whose other end is handed to Deliver there.
func NewShared(addr string, dial func(ctx context.Context, addr string) (net.Conn, error)) *Shared {
	return &Shared{addr: advertiseAddr(addr), dial: dial}
}

// Deliver hands over a connection that was made for the custodian. Nothing may have been read
// from it except what the host's own dial wrote. Deliver never waits. If no node listens, or the
// node does not keep up, it closes the connection and returns an error.
func (s *Shared) Deliver(conn net.Conn) error {
	s.mu.Lock()
	queue := s.listener
	s.mu.Unlock()
	err := net.ErrClosed
	if queue != nil {
		err = queue.enqueue(conn)
	}
	if err != nil {
		conn.Close()
	}
	return err
}

// Listen implements Network, for one node at a time. Every address except the shared one, for
// example a port for the API, is the node's own, over TCP.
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

// Addr returns the shared address.
func (s *Shared) Addr() string { return s.addr.String() }

// Dial implements Network.
func (s *Shared) Dial(ctx context.Context, addr string) (net.Conn, error) { return s.dial(ctx, addr) }
