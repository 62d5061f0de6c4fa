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

// Limits for the clients of ServeHTTP. An answer has no limit of time: it may wait for approvals.
const (
	headerTime = 10 * time.Second
	readTime   = 30 * time.Second
	idleTime   = 2 * time.Minute
	maxHeader  = 64 << 10
	// maxConnections is the most connections to one TCP port, if the process may have four times as many descriptors.
	maxConnections = 4096
)

// ServeHTTP answers until ctx ends, and returns nil when the requests under way are answered or their
// [WithGracePeriod] is over. It sets the server's limits, log, base context and ConnState.
func ServeHTTP(ctx context.Context, server *http.Server, listener net.Listener, log *slog.Logger) error {
	return ServeLimited(ctx, server, listener, maxConnections, log)
}

// ServeLimited is [ServeHTTP] with a lower limit of TCP connections.
func ServeLimited(ctx context.Context, server *http.Server, listener net.Listener, limit int, log *slog.Logger) error {
	requests, cancel := WithGracePeriod(ctx)
	defer cancel()
	open := &connections{quiet: map[net.Conn]*list.Element{}}
	if listener.Addr().Network() == "tcp" { // others than the owner can connect, and must not use up the descriptors
		open.limit = min(limit, affordable())
	}
	server.ReadHeaderTimeout, server.ReadTimeout, server.IdleTimeout, server.MaxHeaderBytes = headerTime, readTime, idleTime, maxHeader
	server.ErrorLog = slog.NewLogLogger(log.Handler(), slog.LevelWarn)
	server.BaseContext = func(net.Listener) context.Context { return requests }
	server.ConnState = open.note
	server.RegisterOnShutdown(open.closeSilent)
	defer server.Close()
	failed := make(chan error, 1)
	go func() { failed <- server.Serve(accept.WithRetry(listener, log)) }()
	select {
	case err := <-failed:
		if ctx.Err() == nil {
			return err
		}
	case <-ctx.Done():
	}
	_ = server.Shutdown(requests) // Close ends what is left
	return nil
}

// affordable returns how many connections one port may have.
func affordable() int {
	limit := syscall.Rlimit{Cur: 1024}
	_ = syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit) // else the usual limit
	return int(max(1, min(limit.Cur/4, maxConnections)))
}

// connections bounds the connections of a server. One too many closes the one that has been without a
// request for the longest time, which is the new one if all others have a request.
type connections struct {
	limit int // 0: none

	mu    sync.Mutex
	count int
	order list.List // of quietConn, the oldest first
	quiet map[net.Conn]*list.Element
}

// quietConn is a connection without a request.
type quietConn struct {
	net.Conn
	silent bool // it never had one
}

func (c *connections) note(conn net.Conn, state http.ConnState) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.forget(conn)
	switch state {
	case http.StateIdle:
		c.quiet[conn] = c.order.PushBack(quietConn{conn, false})
	case http.StateNew:
		c.quiet[conn] = c.order.PushBack(quietConn{conn, true})
		if c.count++; c.limit > 0 && c.count > c.limit {
			oldest := c.order.Front().Value.(quietConn).Conn
			c.forget(oldest)
			oldest.Close()
		}
	case http.StateClosed, http.StateHijacked:
		c.count--
	}
}

func (c *connections) forget(conn net.Conn) {
	if at := c.quiet[conn]; at != nil {
		c.order.Remove(at)
		delete(c.quiet, conn)
	}
}

// closeSilent closes the connections that browsers open in advance. Shutdown would wait for them.
func (c *connections) closeSilent() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for conn, at := range c.quiet {
		if at.Value.(quietConn).silent {
			conn.Close()
		}
	}
}
