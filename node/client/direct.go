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
	maxDirect     = 8                // direct connections to one node
	missesPerDial = 64               // one is made after this many uses have found none free
	directTimeout = 10 * time.Second // all are closed after this time without a use
	maxDirectBody = 128 << 10        // a node reads so much even of a request that it refuses
)

// directPool has connections on which the caller's own goroutine writes a request and reads the answer. http.Transport
// passes each request through two further goroutines. Only frequent uses of keys get direct connections. No request
// waits for one: if none is free, it goes through http.Transport.
type directPool struct {
	dial func(ctx context.Context, network, address string) (net.Conn, error)

	mu        sync.Mutex
	conns     map[string][]*directConn // by address, with those that are being made
	misses    int
	idleTimer *time.Timer
}

type directConn struct {
	idle  bool // guarded by direct.mu
	tcp   net.Conn
	state tls.ConnectionState
	limit io.LimitedReader // of one answer with all its headers
	in    *bufio.Reader
	out   *bufio.Writer
}

// acquire returns a free connection, or nil.
func (d *directPool) acquire(address string) *directConn {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.idleTimer == nil {
		d.conns, d.idleTimer = map[string][]*directConn{}, time.AfterFunc(directTimeout, d.close)
	}
	d.idleTimer.Reset(directTimeout)
	for _, conn := range d.conns[address] {
		if conn.idle {
			conn.idle = false
			return conn
		}
	}
	if d.misses++; d.misses%missesPerDial == 0 && len(d.conns[address]) < maxDirect {
		conn := &directConn{}
		d.conns[address] = append(d.conns[address], conn)
		go d.connect(address, conn)
	}
	return nil
}

func (d *directPool) connect(address string, conn *directConn) {
	dialed, err := d.dial(context.Background(), "tcp", address)
	if err == nil { // otherwise the requests through http.Transport report the reason
		conn.tcp, conn.state = dialed.(*tls.Conn).NetConn(), dialed.(*tls.Conn).ConnectionState()
		conn.limit.R, conn.in, conn.out = dialed, bufio.NewReader(&conn.limit), bufio.NewWriterSize(dialed, writeBuffer)
	}
	d.release(address, conn, err == nil)
}

func (d *directPool) release(address string, conn *directConn, reusable bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	i := slices.Index(d.conns[address], conn)
	if i >= 0 && !reusable {
		d.conns[address] = slices.Delete(d.conns[address], i, i+1)
	}
	if conn.idle = i >= 0 && reusable; !conn.idle && conn.tcp != nil {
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

// do sends a request, and returns the answer with its body. Without a free connection all results are nil.
func (d *directPool) do(ctx context.Context, req *http.Request, w requestHooks) (resp *http.Response, body []byte, err error) {
	conn := d.acquire(req.URL.Host)
	if conn == nil {
		return nil, nil, nil
	}
	if !deadconn.IsIdle(conn.tcp) { // the node has closed it
		d.release(req.URL.Host, conn, false)
		return nil, nil, nil
	}
	w.connected()
	stopClose := context.AfterFunc(ctx, func() { conn.tcp.Close() })
	defer func() {
		d.release(req.URL.Host, conn, stopClose() && err == nil && !resp.Close && conn.in.Buffered() == 0)
	}()
	err = req.Write(conn.out)
	flushErr := conn.out.Flush()
	err = cmp.Or(flushErr, err) // Write may hide the connection's error
	for conn.limit.N = maxResponseBytes + http.DefaultMaxHeaderBytes; err == nil; {
		if resp, err = http.ReadResponse(conn.in, req); err != nil {
			break
		}
		if resp.TLS = &conn.state; resp.StatusCode < http.StatusOK {
			w.handleInterim(resp.Header)
		} else if body, err = readBody(resp); err == nil {
			return resp, body, nil
		}
	}
	return nil, nil, cmp.Or(context.Cause(ctx), err)
}
