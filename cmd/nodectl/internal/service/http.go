package service

import (
	"container/list"
	"context"
	"log/slog"
	"net"
	"net/http"
	"sync"
	"syscall"
	"time"

	"github.com/keycustodian/keycustodian/internal/system/accept"
)

// These limits apply to the clients of ServeHTTP. There is no write timeout, since a response may wait for approvals.
const (
	headerTimeout  = 10 * time.Second
	readTimeout    = 30 * time.Second
	idleTimeout    = 2 * time.Minute
	maxHeaderBytes = 64 << 10
	// maxConnections limits the connections to one TCP port. connectionBudget may lower it.
	maxConnections = 4096
)

// ServeHTTP serves requests until ctx is done or the listener fails. After ctx is done, it returns nil once requests
// in flight have completed or their grace period has expired (see [WithGracePeriod]). It overwrites the server's read
// and idle timeouts, MaxHeaderBytes, ErrorLog, BaseContext and ConnState.
func ServeHTTP(ctx context.Context, server *http.Server, listener net.Listener, log *slog.Logger) error {
	return ServeLimited(ctx, server, listener, maxConnections, log)
}

// ServeLimited is like [ServeHTTP], but accepts a lower limit on the number of TCP connections.
func ServeLimited(ctx context.Context, server *http.Server, listener net.Listener, limit int, log *slog.Logger) error {
	requestCtx, cancel := WithGracePeriod(ctx)
	defer cancel()
	limiter := &connLimiter{idle: map[net.Conn]*list.Element{}}
	if listener.Addr().Network() == "tcp" { // other users can connect, and must not exhaust the file descriptors
		limiter.limit = min(limit, connectionBudget())
	}
	server.ReadHeaderTimeout, server.ReadTimeout, server.IdleTimeout = headerTimeout, readTimeout, idleTimeout
	server.MaxHeaderBytes = maxHeaderBytes
	server.ErrorLog = slog.NewLogLogger(log.Handler(), slog.LevelWarn)
	server.BaseContext = func(net.Listener) context.Context { return requestCtx }
	server.ConnState = limiter.trackState
	server.RegisterOnShutdown(limiter.closeUnused)
	defer server.Close()

	serveErr := make(chan error, 1)
	go func() { serveErr <- server.Serve(accept.WithRetry(listener, log)) }()
	select {
	case err := <-serveErr:
		if ctx.Err() == nil {
			return err
		}
	case <-ctx.Done():
	}
	_ = server.Shutdown(requestCtx) // the deferred Close drops any remaining connections
	return nil
}

// connectionBudget returns the connection limit for one port: a quarter of the process's file descriptor limit, up to
// maxConnections.
func connectionBudget() int {
	limit := syscall.Rlimit{Cur: 1024}
	_ = syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit) // on failure, assume the usual limit of 1024
	return int(max(1, min(limit.Cur/4, maxConnections)))
}

// connLimiter limits the number of a server's connections. When a new connection exceeds the limit, it closes the one
// that has been idle longest. If all the others are serving requests, that is the new connection itself.
type connLimiter struct {
	limit int // 0 means unlimited

	mu        sync.Mutex
	count     int       // open connections, whether idle or active
	idleQueue list.List // idleConn values, longest idle first
	idle      map[net.Conn]*list.Element
}

// idleConn is a connection with no request in progress.
type idleConn struct {
	net.Conn
	unused bool // whether the connection has yet to receive its first request
}

// trackState is the server's ConnState hook.
func (c *connLimiter) trackState(conn net.Conn, state http.ConnState) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.removeIdleLocked(conn)
	switch state {
	case http.StateIdle:
		c.idle[conn] = c.idleQueue.PushBack(idleConn{Conn: conn})
	case http.StateNew:
		c.idle[conn] = c.idleQueue.PushBack(idleConn{Conn: conn, unused: true})
		c.count++
		if c.limit > 0 && c.count > c.limit {
			oldest := c.idleQueue.Front().Value.(idleConn).Conn
			c.removeIdleLocked(oldest)
			oldest.Close()
		}
	case http.StateClosed, http.StateHijacked:
		c.count--
	}
}

func (c *connLimiter) removeIdleLocked(conn net.Conn) {
	if elem := c.idle[conn]; elem != nil {
		c.idleQueue.Remove(elem)
		delete(c.idle, conn)
	}
}

// closeUnused closes the connections that have never received a request, such as those that browsers open in advance.
// [http.Server.Shutdown] would otherwise wait for them.
func (c *connLimiter) closeUnused() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for conn, elem := range c.idle {
		if elem.Value.(idleConn).unused {
			conn.Close()
		}
	}
}
