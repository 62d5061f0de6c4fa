package transit

import (
	"bytes"
	"context"
	"crypto/tls"
	"io"
	"net"
	"net/http"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/keycustodian/keycustodian/node/agent/vault"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/transport"
)

const (
	// maxInFlightBytes is the most bytes of all bodies above vault.MaxOpenBody that are handled at a time. The smaller ones
	// are limited by the number of connections, and never wait for the large ones. One client may have half.
	maxInFlightBytes = 64 << 20
	// reserveTimeout is how long a large body waits for others to end.
	reserveTimeout = 5 * time.Second
)

var errBusy = &api.Error{
	Code: api.CodeUnavailable, Message: "this node has too many requests", Hint: "try again, or ask another node",
}

// connection is used by one request at a time.
type connection struct {
	*transport.TokenConn
	reserved    int64 // bytes of Port.bodyQuota, and of share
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

// reserve gives an authenticated request a place among the connections of clients, and memory for its body.
func (p *Port) reserve(r *http.Request, client string) error {
	c, size := connectionOf(r), r.ContentLength
	if c.MarkAuthenticated(client) != nil {
		return errBusy
	}
	if size < 0 {
		size = peekBodySize(r)
	}
	if size < 0 || size > vault.MaxBody { // unknown, or more than the handler reads
		size = vault.MaxBody
	}
	if size <= vault.MaxOpenBody {
		return nil
	}
	ctx, cancel := context.WithTimeout(r.Context(), reserveTimeout)
	defer cancel()
	quota, _ := p.clientQuotas.LoadOrStore(client, semaphore.NewWeighted(maxInFlightBytes/2))
	if c.clientQuota = quota.(*semaphore.Weighted); c.clientQuota.Acquire(ctx, size) != nil {
		return errBusy
	}
	if p.bodyQuota.Acquire(ctx, size) != nil {
		c.clientQuota.Release(size)
		return errBusy
	}
	c.reserved = size
	return nil
}

// peekBodySize returns the size of a chunked body, or -1 if it is large. The handler can still read all of it.
func peekBodySize(r *http.Request) int64 {
	start, err := io.ReadAll(io.LimitReader(r.Body, vault.MaxOpenBody+1))
	r.Body = struct {
		io.Reader
		io.Closer
	}{io.MultiReader(bytes.NewReader(start), r.Body), r.Body}
	if err != nil || len(start) > vault.MaxOpenBody {
		return -1
	}
	return int64(len(start))
}

func (p *Port) releaseBody(r *http.Request) {
	if c := connectionOf(r); c.reserved > 0 {
		p.bodyQuota.Release(c.reserved)
		c.clientQuota.Release(c.reserved)
		c.reserved = 0
	}
}
