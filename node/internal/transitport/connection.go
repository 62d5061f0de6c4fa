package transitport

import (
	"bytes"
	"context"
	"crypto/tls"
	"io"
	"net"
	"net/http"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/transit"
	"github.com/keycustodian/keycustodian/transport"
)

const (
	// maxInFlightBytes limits the total size of the large request bodies that are handled concurrently. One client may
	// use half of it. A body is large if it exceeds transit.MaxOpenBody, the size that is allowed even without
	// authentication. Smaller bodies are bounded by the connection limit, and never wait for large ones.
	maxInFlightBytes = 64 << 20
	// reserveTimeout is how long a request with a large body waits for quota.
	reserveTimeout = 5 * time.Second
)

var errBusy = &api.Error{
	Code: api.CodeUnavailable, Message: "this node has too many requests", Hint: "try again, or use another node",
}

// connection holds the state of one HTTP/1 connection. It needs no lock, since it serves one request at a time.
//
// The listener limits the connections of each client, but cannot identify the client before a request presents a
// token. The embedded TokenConn assigns the connection to the client at that point.
type connection struct {
	*transport.TokenConn
	reserved    int64 // the bytes that the current request holds in both Port.bodyQuota and clientQuota
	clientQuota *semaphore.Weighted
}

type connectionKey struct{}

func tokenConnOf(conn net.Conn) *transport.TokenConn {
	return conn.(*tls.Conn).NetConn().(*transport.TokenConn)
}

func withConnection(ctx context.Context, conn net.Conn) context.Context {
	return context.WithValue(ctx, connectionKey{}, &connection{TokenConn: tokenConnOf(conn)})
}

func connectionOf(r *http.Request) *connection {
	return r.Context().Value(connectionKey{}).(*connection)
}

// reserve acquires a connection slot for an authenticated client and, if the request's body is large, memory quota
// for the body. It returns errBusy if either is unavailable. releaseBody releases the quota.
func (p *Port) reserve(r *http.Request, client string) error {
	c, size := connectionOf(r), r.ContentLength
	if err := c.MarkAuthenticated(client); err != nil { // acquires the connection slot
		return errBusy
	}
	if size < 0 {
		size = peekBodySize(r)
	}
	if size < 0 || size > transit.MaxBody { // unknown, or more than the handler reads
		size = transit.MaxBody
	}
	if size <= transit.MaxOpenBody {
		return nil
	}
	ctx, cancel := context.WithTimeout(r.Context(), reserveTimeout)
	defer cancel()
	quota, _ := p.clientQuotas.LoadOrStore(client, semaphore.NewWeighted(maxInFlightBytes/2))
	c.clientQuota = quota.(*semaphore.Weighted)
	if err := c.clientQuota.Acquire(ctx, size); err != nil {
		return errBusy
	}
	if err := p.bodyQuota.Acquire(ctx, size); err != nil {
		c.clientQuota.Release(size)
		return errBusy
	}
	c.reserved = size
	return nil
}

// peekBodySize returns the size of a chunked body, or -1 if it exceeds transit.MaxOpenBody or cannot be read.
// It replaces r.Body so that the handler can still read the whole body.
func peekBodySize(r *http.Request) int64 {
	start, err := io.ReadAll(io.LimitReader(r.Body, transit.MaxOpenBody+1))
	r.Body = struct {
		io.Reader
		io.Closer
	}{io.MultiReader(bytes.NewReader(start), r.Body), r.Body}
	if err != nil || len(start) > transit.MaxOpenBody {
		return -1
	}
	return int64(len(start))
}

// releaseBody releases any quota that reserve acquired for r.
func (p *Port) releaseBody(r *http.Request) {
	if c := connectionOf(r); c.reserved > 0 {
		p.bodyQuota.Release(c.reserved)
		c.clientQuota.Release(c.reserved)
		c.reserved = 0
	}
}
