package client

import (
	"bufio"
	"cmp"
	"context"
	"crypto/tls"
	"io"
	"net"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/internal/system/deadconn"
)

const (
	maxDirect     = 8                // the maximum number of direct connections to one node
	missesPerDial = 64               // how many requests must find no idle connection before one is opened
	directTimeout = 10 * time.Second // the pool closes its connections after being unused for this long

	// maxDirectBody is the size of the largest request body that is sent on a direct connection. The whole request
	// is written before the response is read, and a node reads this much even of a request that it rejects.
	maxDirectBody = 128 << 10
)

// directPool holds direct connections, on which the caller's own goroutine writes a request and reads the response.
// That is faster than http.Transport, which passes each request through two more goroutines. The pool opens
// connections only for frequent key operations. If none is idle, a request uses http.Transport instead of waiting.
//
// This second code path is justified only while some workload gains 20%. A single caller signed with P-256 at 1.38
// times the rate (the median of 81 rounds that alternated with dial left nil, on loopback on a busy two-core machine).
type directPool struct {
	dial func(ctx context.Context, network, address string) (net.Conn, error) // nil if the pool is disabled

	mu        sync.Mutex
	conns     map[string][]*directConn // by address, including connections that are still being opened
	misses    int                      // the number of requests that found no idle connection
	idleTimer *time.Timer
}

func (d *directPool) enabled() bool { return d.dial != nil }

// directConn is a connection in a directPool. Its fields are zero while it is being opened.
type directConn struct {
	idle  bool // guarded by directPool.mu
	tcp   net.Conn
	state tls.ConnectionState
	limit io.LimitedReader // limits the size of one response, including all headers
	in    *bufio.Reader
	out   *bufio.Writer
}

// acquire reserves an idle connection. If there is none, it returns nil, and may open one in the background.
func (d *directPool) acquire(address string) *directConn {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.idleTimer == nil {
		d.conns = map[string][]*directConn{}
		d.idleTimer = time.AfterFunc(directTimeout, d.close)
	}
	d.idleTimer.Reset(directTimeout)
	for _, conn := range d.conns[address] {
		if conn.idle {
			conn.idle = false
			return conn
		}
	}
	d.misses++
	if d.misses%missesPerDial == 0 && len(d.conns[address]) < maxDirect {
		conn := &directConn{}
		d.conns[address] = append(d.conns[address], conn)
		go d.connect(address, conn)
	}
	return nil
}

// connect opens conn, which acquire has added to the pool. It discards a dial error, because the requests that use
// http.Transport report the same problem.
func (d *directPool) connect(address string, conn *directConn) {
	dialed, err := d.dial(context.Background(), "tcp", address)
	opened := err == nil
	if opened {
		conn.tcp, conn.state = dialed.(*tls.Conn).NetConn(), dialed.(*tls.Conn).ConnectionState()
		conn.limit.R = dialed
		conn.in, conn.out = bufio.NewReader(&conn.limit), bufio.NewWriterSize(dialed, writeBuffer)
	}
	d.release(address, conn, opened)
}

// release marks conn as idle. It closes conn instead if reusable is false or conn is no longer in the pool.
func (d *directPool) release(address string, conn *directConn, reusable bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	i := slices.Index(d.conns[address], conn)
	if i >= 0 && !reusable {
		d.conns[address] = slices.Delete(d.conns[address], i, i+1)
	}
	conn.idle = i >= 0 && reusable
	if !conn.idle && conn.tcp != nil {
		conn.tcp.Close()
	}
}

// close closes the idle connections now, and the others after their request.
func (d *directPool) close() {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, conns := range d.conns {
		for _, conn := range conns {
			if conn.idle {
				conn.tcp.Close()
			}
		}
	}
	clear(d.conns)
	d.misses = 0
}

// do sends a request, and returns the response and its body. If no usable connection is idle, it sends nothing and
// all results are nil. The caller then falls back to http.Transport.
func (d *directPool) do(ctx context.Context, req *http.Request,
	hooks requestHooks) (resp *http.Response, body []byte, err error) {
	conn := d.acquire(req.URL.Host)
	if conn == nil {
		return nil, nil, nil
	}
	if reusable := deadconn.IsIdle(conn.tcp); !reusable { // the node has closed it, or has sent unexpected data
		d.release(req.URL.Host, conn, reusable)
		return nil, nil, nil
	}

	hooks.connected()
	stopClose := context.AfterFunc(ctx, func() { conn.tcp.Close() })
	defer func() {
		// Reuse the connection only if ctx has not closed it, the exchange succeeded, the node keeps it open, and
		// no stray bytes follow the response.
		stillOpen := stopClose()
		endedCleanly := err == nil && !resp.Close && conn.in.Buffered() == 0
		d.release(req.URL.Host, conn, stillOpen && endedCleanly)
	}()
	writeErr := req.Write(conn.out)
	flushErr := conn.out.Flush()
	// Report the most specific cause: cancelling ctx closes the connection, and Write may hide the connection's error.
	if writeErr != nil || flushErr != nil {
		return nil, nil, cmp.Or(context.Cause(ctx), flushErr, writeErr)
	}

	// Read any interim (1xx) responses, and then the final one.
	conn.limit.N = maxResponseBytes + http.DefaultMaxHeaderBytes
	for {
		if resp, err = http.ReadResponse(conn.in, req); err != nil {
			return nil, nil, cmp.Or(context.Cause(ctx), err)
		}
		if resp.StatusCode >= http.StatusOK {
			break
		}
		hooks.handleInterim(resp.Header)
	}
	resp.TLS = &conn.state
	if body, err = readBody(resp); err != nil {
		return nil, nil, cmp.Or(context.Cause(ctx), err)
	}
	return resp, body, nil
}
