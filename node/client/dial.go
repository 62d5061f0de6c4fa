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
	// maxConnections is how many connections there may be to one node. Further requests wait
	// until one is free.
	maxConnections = 128
	// maxDials is how many connections to one node are made at the same time. A node of the
	// first release treats more than 32 handshakes from one host as an attack.
	maxDials = 16
	// writeBuffer has room for a request with 4 KiB to encrypt, so that the request is one packet
	// and not two. Each costs the client and the node a system call.
	writeBuffer = 8 << 10
)

// protocolPinned is an ALPN name that no server speaks. It tells a node to show this client
// its own key, and not an ordinary certificate for its host name.
const protocolPinned = "keycustodian-pinned"

// dialer makes connections to nodes.
type dialer struct {
	connect     func(ctx context.Context, address string) (net.Conn, error)
	pinned      func(Fingerprint) bool
	clientCerts []tls.Certificate // the caller's certificate
	http2       bool              // HTTP/2 is offered too
	// pinRotatedKey reports whether a server's key follows from a pinned one, which it then pins too.
	pinRotatedKey func(ctx context.Context, address string, shown Fingerprint) bool
}

// dial checks only that the server's key is pinned: the names and dates of a self-signed
// certificate prove nothing.
func (d *dialer) dial(ctx context.Context, _, address string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	name, _, _ := net.SplitHostPort(address)
	conn, err := d.dialTLS(ctx, address, name)
	var pinErr *PinError
	if errors.As(err, &pinErr) && net.ParseIP(name) == nil {
		// A node that does not know protocolPinned shows its ordinary certificate to a client
		// that asks for a name in that certificate. So ask again without a name.
		conn, err = d.dialTLS(ctx, address, "")
	}
	if errors.As(err, &pinErr) && d.pinRotatedKey(ctx, address, pinErr.Fingerprint) {
		return d.dialTLS(ctx, address, "")
	}
	return conn, err
}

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
				return errors.New("client: the server shows no key")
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

// probeTransport returns the transport for signs of life. They wait for no request and have a
// connection of their own. Nodes answer them without a client key, and without one they do
// not count as connections of this client.
func (d *dialer) probeTransport() *http.Transport {
	anonymous := *d
	anonymous.clientCerts = nil
	return &http.Transport{DialTLSContext: anonymous.dial, DisableKeepAlives: true}
}

// dialLimiter limits the connections that are being made to one address to maxDials.
type dialLimiter struct {
	mu    sync.Mutex
	slots map[string]chan struct{}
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

func socketTransport(path string, dial func(context.Context) (net.Conn, error)) *http.Transport {
	return &http.Transport{
		// Each request has its own connection, so that no secret stays in the buffers of a
		// connection that is kept.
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
