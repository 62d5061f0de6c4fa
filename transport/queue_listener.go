package transport

import (
	"context"
	"errors"
	"net"
	"sync"
)

// queueListener is a net.Listener for connections whose handshake is done.
type queueListener struct {
	addr      net.Addr
	conns     chan net.Conn
	closeOnce sync.Once
	closed    chan struct{}
}

func newQueueListener(addr net.Addr) *queueListener {
	return &queueListener{addr: addr, conns: make(chan net.Conn, acceptBacklog), closed: make(chan struct{})}
}

// enqueue never waits: it refuses the connection if too many wait for Accept already.
func (q *queueListener) enqueue(conn net.Conn) error {
	select {
	case <-q.closed:
		return net.ErrClosed
	default:
	}
	select {
	case q.conns <- conn:
		return nil
	default:
		return errors.New("transport: too many connections wait to be accepted")
	}
}

// Accept returns the next connection.
func (q *queueListener) Accept() (net.Conn, error) { return q.acceptContext(context.Background()) }

func (q *queueListener) acceptContext(ctx context.Context) (net.Conn, error) {
	select {
	case <-q.closed:
		return nil, net.ErrClosed
	default:
	}
	select {
	case conn := <-q.conns:
		return conn, nil
	case <-q.closed:
		return nil, net.ErrClosed
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// Close stops Accept. Connections still waiting are closed by the server's
// tracker or by their other side.
func (q *queueListener) Close() error {
	q.closeOnce.Do(func() { close(q.closed) })
	return nil
}

func (q *queueListener) isClosed() bool {
	select {
	case <-q.closed:
		return true
	default:
		return false
	}
}

// Addr returns where peers reach this listener.
func (q *queueListener) Addr() net.Addr { return q.addr }

// advertiseAddr is the address that peers are told; it may hold a DNS name.
type advertiseAddr string

func (advertiseAddr) Network() string  { return "tcp" }
func (a advertiseAddr) String() string { return string(a) }
