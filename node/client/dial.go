package client

import (
	"context"
	"crypto/sha256"
	"crypto/tls"
	"errors"
	"net"
	"net/http"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/internal/system/deadconn"
)

const (
	// idleConnections is how many idle connections to one node are kept for later requests,
	// because a handshake costs more than a signature.
	idleConnections = 64
	// maxConnections limits the connections of an http.Transport to one node. Further requests wait
	// until one is free.
	maxConnections = 128
	// maxDials limits the concurrent connection attempts to one node, so that a burst of requests does not
	// occupy the node with handshakes.
	maxDials = 16
	// writeBuffer is the size of the largest TLS record, so that a request to encrypt 4 KiB, or 100 short
	// values, is sent in one write. Each write costs both the client and the node a system call.
	writeBuffer = 16 << 10
)

// protocolPinned is an ALPN (TLS protocol negotiation) name that no server selects. Offering it makes a node
// present its node key instead of an ordinary certificate for its host name.
const protocolPinned = "keycustodian-pinned"

// dialer opens TLS connections to nodes. It trusts a server by the pinned fingerprint of its node key. A node can
// rotate that key, in which case the old key signs the new one, called its successor.
type dialer struct {
	connect     func(ctx context.Context, address string) (net.Conn, error)
	pinned      func(Fingerprint) bool
	clientCerts []tls.Certificate // empty for anonymous connections
	http2       bool              // whether to offer HTTP/2 as well
	// pinRotatedKey pins a server's key if it is a successor of a pinned key, and reports whether it is.
	pinRotatedKey func(ctx context.Context, address string, shown Fingerprint) bool
}

// dial opens a TLS connection to a node whose key is pinned, or is a successor of a pinned key.
func (d *dialer) dial(ctx context.Context, _, address string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	name, _, _ := net.SplitHostPort(address)
	conn, err := d.dialTLS(ctx, address, name)
	// If the key is not pinned, the node may have rotated it. Pin the successor and reconnect.
	var pinErr *PinError
	if errors.As(err, &pinErr) && d.pinRotatedKey(ctx, address, pinErr.Fingerprint) {
		return d.dialTLS(ctx, address, "")
	}
	return conn, err
}

// dialTLS connects and performs the handshake, with name as the server name (SNI). It verifies only that the
// server's key is pinned, since the names and dates in a self-signed certificate prove nothing.
func (d *dialer) dialTLS(ctx context.Context, address, name string) (net.Conn, error) {
	raw, err := d.connect(ctx, address)
	if err != nil {
		return nil, err
	}
	deadconn.SetTimeout(raw, probeTimeout)
	protocols := []string{"h2", "http/1.1", protocolPinned}
	if !d.http2 {
		protocols = protocols[1:]
	}
	conn := tls.Client(raw, &tls.Config{
		MinVersion:   tls.VersionTLS13,
		NextProtos:   protocols,
		ServerName:   name,
		Certificates: d.clientCerts,
		// VerifyConnection checks the key, and the chain is not needed.
		InsecureSkipVerify:     true,
		SessionTicketsDisabled: true,
		VerifyConnection: func(state tls.ConnectionState) error {
			if len(state.PeerCertificates) == 0 {
				return errors.New("client: the server presented no certificate: " +
					"check that the address belongs to a cluster node")
			}
			f := Fingerprint(sha256.Sum256(state.PeerCertificates[0].RawSubjectPublicKeyInfo))
			if !d.pinned(f) {
				return &PinError{Address: address, Fingerprint: f}
			}
			return nil
		},
	})
	if err := conn.HandshakeContext(ctx); err != nil {
		raw.Close()
		return nil, err
	}
	return conn, nil
}

// transport returns the transport for requests.
func (d *dialer) transport() *http.Transport {
	limiter := dialLimiter{slots: map[string]chan struct{}{}}
	return &http.Transport{
		IdleConnTimeout: time.Minute, MaxIdleConnsPerHost: idleConnections, MaxConnsPerHost: maxConnections,
		WriteBufferSize: writeBuffer,
		DialTLSContext: func(ctx context.Context, network, address string) (net.Conn, error) {
			release, err := limiter.acquire(ctx, address)
			if err != nil {
				return nil, err
			}
			defer release()
			return d.dial(ctx, network, address)
		},
	}
}

// probeTransport returns the transport for liveness probes. Each probe opens its own connection, so that it never
// queues behind a request. It presents no client key: nodes do not require one for probes, and the connection
// then does not count as one of this client's.
func (d *dialer) probeTransport() *http.Transport {
	anonymous := *d
	anonymous.clientCerts = nil
	return &http.Transport{DialTLSContext: anonymous.dial, DisableKeepAlives: true}
}

// dialLimiter limits the concurrent connection attempts to each address to maxDials.
type dialLimiter struct {
	mu    sync.Mutex
	slots map[string]chan struct{} // a semaphore for each address
}

func (d *dialLimiter) acquire(ctx context.Context, address string) (release func(), err error) {
	d.mu.Lock()
	if d.slots[address] == nil {
		d.slots[address] = make(chan struct{}, maxDials)
	}
	slots := d.slots[address]
	d.mu.Unlock()
	select {
	case slots <- struct{}{}:
		return func() { <-slots }, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// socketTransport returns a transport for the Unix socket at path. If dial is not nil, it opens the connections.
func socketTransport(path string, dial func(context.Context) (net.Conn, error)) *http.Transport {
	return &http.Transport{
		// Each request has its own connection, so that no secret remains in the buffers of an idle one.
		DisableKeepAlives: true,
		MaxConnsPerHost:   maxConnections,
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			if dial != nil {
				return dial(ctx)
			}
			return (&net.Dialer{Timeout: dialTimeout}).DialContext(ctx, "unix", path)
		},
	}
}
