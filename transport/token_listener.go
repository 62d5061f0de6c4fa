package transport

import (
	"context"
	"net"
	"sync"
)

// TokenListener limits the connections of a port whose callers identify themselves only in their requests. Each
// connection begins in a pool for unauthenticated callers, where newcomers close the oldest. After a request with a
// valid token it is in a second pool, which only such requests can fill.
type TokenListener struct {
	net.Listener
	unauthenticated, authenticated *connLimiter
}

// NewTokenListener returns a listener whose connections are of type *[TokenConn].
func NewTokenListener(l net.Listener) *TokenListener {
	t := &TokenListener{l, newConnLimiter(unauthenticatedLimits), newConnLimiter(authenticatedLimits)}
	t.authenticated.evictOnlyIdle = true
	return t
}

// Accept never waits for a place in a pool: the first Read does.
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

// TokenConn is a connection of a [TokenListener]. It carries one request at a time.
type TokenConn struct {
	net.Conn
	listener  *TokenListener
	ctx       context.Context // ends with Close
	cancel    context.CancelFunc
	admitOnce func() error
	slot      *connSlot // used only by the goroutine that serves the connection
}

// moveTo moves the connection to a pool. It keeps its former place while it waits.
func (c *TokenConn) moveTo(p *connLimiter, source string) error {
	place, err := p.acquire(c.ctx, c, source)
	if err != nil {
		return err
	}
	if c.slot != nil {
		c.slot.release()
	}
	c.slot = place
	context.AfterFunc(c.ctx, place.release)
	return nil
}

func (c *TokenConn) Read(b []byte) (int, error) {
	if err := c.admitOnce(); err != nil {
		return 0, err
	}
	return c.Conn.Read(b)
}

// Close also frees the connection's place.
func (c *TokenConn) Close() error {
	c.cancel()
	return c.Conn.Close()
}

// RemoteHost returns the host of the caller.
func (c *TokenConn) RemoteHost() string { return hostOf(c.RemoteAddr()) }

// MarkAuthenticated is called for a request with a valid token. No newcomer closes the connection until Idle is called.
// It fails if all connections that the client may have stay busy.
func (c *TokenConn) MarkAuthenticated(client string) error {
	if c.slot.limiter != c.listener.authenticated {
		return c.moveTo(c.listener.authenticated, client)
	}
	c.slot.setIdle(false)
	return nil
}

// MarkIdle is called when a request has been answered.
func (c *TokenConn) MarkIdle() {
	if c.slot.limiter == c.listener.authenticated {
		c.slot.setIdle(true)
	}
}
