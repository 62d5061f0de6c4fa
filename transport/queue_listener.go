package transport

import (
	"context"
	"errors"
	"net"
	"sync"
)

// A queueListener is a [net.Listener] that yields connections which were accepted elsewhere and
// passed to enqueue. It lets several consumers that each expect a listener, such as Raft and
// net/http, share one port.
type queueListener struct {
	addr      net.Addr
	conns     chan net.Conn // the connections that are waiting for Accept
	closeOnce sync.Once
	closed    chan struct{} // closed by Close
}

func newQueueListener(addr net.Addr) *queueListener {
	return &queueListener{addr: addr, conns: make(chan net.Conn, acceptBacklog), closed: make(chan struct{})}
}

// enqueue queues conn for Accept without blocking. It fails if the listener is closed or the queue
// is full, in which case the caller must close conn.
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
		return errors.New("transport: too many connections are waiting to be accepted")
	}
}

// Accept waits for the next connection and returns it.
func (q *queueListener) Accept() (net.Conn, error) { return q.acceptContext(context.Background()) }

// acceptContext is like Accept, but also returns when ctx is done.
func (q *queueListener) acceptContext(ctx context.Context) (net.Conn, error) {
	// A select chooses at random among the ready cases. Check for Close first, so that a closed
	// listener does not return a connection that is still queued.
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

// Close causes Accept and enqueue to fail with [net.ErrClosed]. It does not close the connections
// that are still queued. Those that a [Server] has queued are closed by [Server.Close].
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

// Addr returns the address at which callers reach this listener.
func (q *queueListener) Addr() net.Addr { return q.addr }

// An advertiseAddr is the host:port at which other nodes reach this one, as a [net.Addr]. Unlike a
// [net.TCPAddr], it can contain a DNS name.
type advertiseAddr string

func (advertiseAddr) Network() string  { return "tcp" }
func (a advertiseAddr) String() string { return string(a) }
