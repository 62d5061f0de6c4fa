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
	unauthenticated, authenticated *pool
}

// NewTokenListener returns a listener whose connections are of type *[TokenConn].
func NewTokenListener(l net.Listener) *TokenListener {
	t := &TokenListener{l, newPool(boundsWithoutToken), newPool(boundsWithToken)}
	t.authenticated.requests = true
	return t
}

// Accept never waits for a place in a pool: the first Read does.
func (l *TokenListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	c := &TokenConn{Conn: conn, listener: l}
	c.open, c.cancel = context.WithCancel(context.Background())
	c.admitted = sync.OnceValue(func() error { return c.enter(l.unauthenticated, c.Source()) })
	return c, nil
}

// TokenConn is a connection of a [TokenListener]. It carries one request at a time.
type TokenConn struct {
	net.Conn
	listener *TokenListener
	open     context.Context // ends with Close
	cancel   context.CancelFunc
	admitted func() error
	place    *place // used only by the goroutine that serves the connection
}

// enter moves the connection to a pool. It keeps its former place while it waits.
func (c *TokenConn) enter(p *pool, source string) error {
	place, err := p.enter(c.open, c, source)
	if err != nil {
		return err
	}
	if c.place != nil {
		c.place.leave()
	}
	c.place = place
	context.AfterFunc(c.open, place.leave)
	return nil
}

func (c *TokenConn) Read(b []byte) (int, error) {
	if err := c.admitted(); err != nil {
		return 0, err
	}
	return c.Conn.Read(b)
}

// Close also frees the connection's place.
func (c *TokenConn) Close() error {
	c.cancel()
	return c.Conn.Close()
}

// Source returns the host of the caller.
func (c *TokenConn) Source() string { return hostOf(c.RemoteAddr()) }

// Authenticated is called for a request with a valid token. No newcomer closes the connection until Idle is called.
// It fails if all connections that the client may have stay busy.
func (c *TokenConn) Authenticated(client string) error {
	if c.place.pool != c.listener.authenticated {
		return c.enter(c.listener.authenticated, client)
	}
	c.place.rest(false)
	return nil
}

// Idle is called when a request has been answered.
func (c *TokenConn) Idle() {
	if c.place.pool == c.listener.authenticated {
		c.place.rest(true)
	}
}
