package transport

import (
	"context"
	"net"
	"sync"
)

// A TokenListener limits the connections to a port, such as the Transit port, whose callers
// authenticate with a client token in each request instead of a TLS certificate.
//
// Anybody can connect to such a port, so the listener has two separate limits. A new connection
// counts against the limit for unauthenticated connections. When that limit is reached, the oldest
// of them are evicted (closed) to admit new ones. After a request with a valid token, the server
// calls [TokenConn.MarkAuthenticated] to move the connection to the second limit, where callers
// without a token cannot displace it. A slot is a connection's place within one of the limits.
type TokenListener struct {
	net.Listener
	unauthenticated, authenticated *connLimiter
}

// NewTokenListener wraps l in a listener whose connections are of type *[TokenConn].
func NewTokenListener(l net.Listener) *TokenListener {
	t := &TokenListener{
		Listener:        l,
		unauthenticated: newConnLimiter(unauthenticatedLimits),
		authenticated:   newConnLimiter(authenticatedLimits),
	}
	t.authenticated.admitAsBusy = true
	return t
}

// MaxConnsPerClient returns how many authenticated connections one client may have. The process's limit on open
// files can lower that number.
func (l *TokenListener) MaxConnsPerClient() int { return authenticatedLimits.maxAdmittedPerSource }

// Accept returns the next connection without waiting for a free slot. The connection's first Read
// waits instead, so that one caller cannot block the server's accept loop.
func (l *TokenListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	c := &TokenConn{Conn: conn, listener: l}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	c.admitOnce = sync.OnceValue(func() error { return c.moveTo(l.unauthenticated, c.RemoteHost()) })
	return c, nil
}

// A TokenConn is a connection accepted by a [TokenListener]. It must carry only one request at a
// time, as in HTTP/1.1.
type TokenConn struct {
	net.Conn
	listener  *TokenListener
	ctx       context.Context // cancelled by Close
	cancel    context.CancelFunc
	admitOnce func() error // acquires the unauthenticated slot on its first call
	slot      *connSlot    // nil until the first Read; used only by the goroutine that serves the connection
}

// moveTo acquires a slot in limiter, and then releases the connection's previous slot, if any. The
// new slot is released when the connection is closed. source is the caller's host or the client's
// name: besides its total, a limiter caps the connections of each source.
func (c *TokenConn) moveTo(limiter *connLimiter, source string) error {
	slot, err := limiter.acquire(c.ctx, c, source)
	if err != nil {
		return err
	}
	if c.slot != nil {
		c.slot.release()
	}
	c.slot = slot
	context.AfterFunc(c.ctx, slot.release)
	return nil
}

// Read reads from the connection. The first call waits for a slot among the unauthenticated
// connections. If it gets none in time, or too many connections are waiting already, that call and
// all later ones fail.
func (c *TokenConn) Read(b []byte) (int, error) {
	if err := c.admitOnce(); err != nil {
		return 0, err
	}
	return c.Conn.Read(b)
}

// Close closes the connection and releases its slot.
func (c *TokenConn) Close() error {
	c.cancel()
	return c.Conn.Close()
}

// RemoteHost returns the caller's address without the port.
func (c *TokenConn) RemoteHost() string { return hostOf(c.RemoteAddr()) }

// MarkAuthenticated records that the connection is serving a request with a valid token of the
// named client. The connection is then protected from eviction until [TokenConn.MarkIdle] is called.
// Both methods may be called only after a successful Read.
//
// The first successful call assigns the connection to that client for good. If the client or the
// listener has reached its limit, that call evicts an idle connection. If all of them are busy, it
// waits, and fails if it gets no slot in time.
func (c *TokenConn) MarkAuthenticated(client string) error {
	if c.slot.limiter != c.listener.authenticated {
		return c.moveTo(c.listener.authenticated, client)
	}
	c.slot.setIdle(false)
	return nil
}

// MarkIdle records that the response to the current request has been sent, so that the connection
// may be evicted again. It has no effect on an unauthenticated connection.
func (c *TokenConn) MarkIdle() {
	if c.slot.limiter == c.listener.authenticated {
		c.slot.setIdle(true)
	}
}
