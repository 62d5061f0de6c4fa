package client

import (
	"context"
	"crypto"
	"crypto/sha256"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/keycustodian/keycustodian/internal/approvalwait"
)

// This file manages the connections of a key in ssh-agent. Each TLS handshake costs a signature, for which the user
// may have to touch a hardware key or enter a PIN. All clients with that key therefore share one long-lived
// connection to each node, called a link.

const (
	// keepAliveInterval is the time between the pings that keep a link open. A node closes a connection that
	// has been idle for two minutes.
	keepAliveInterval = 45 * time.Second
	// refusalTTL is how long an agent's failure to sign is cached. No link is opened in that time, so that a user
	// who has refused is not prompted again for each node and each request.
	refusalTTL = 10 * time.Second
)

// linkPool holds the links of one key, at most one for each address. Links use HTTP/2, so concurrent requests need
// no further handshake. It is safe to keep them open, because a node checks permissions on every request.
type linkPool struct {
	key       *SSHAgentKey
	dialGroup singleflight.Group // merges concurrent attempts to connect to one address
	// handshakeLock serialises handshakes, so that one node does not time out while the user is prompted for
	// another. It also guards refusal and refusedAt.
	handshakeLock chan struct{}
	refusal       error // the most recent SSHAgentError
	refusedAt     time.Time

	mu   sync.Mutex
	open map[string]*link // by address; guarded by mu
}

// link is an authenticated connection to one node.
type link struct {
	*http.ClientConn
	conn      net.Conn
	serverKey Fingerprint
}

// get returns the open link to an address, or nil.
func (l *linkPool) get(address string) *link {
	l.mu.Lock()
	defer l.mu.Unlock()
	if ln := l.open[address]; ln != nil && ln.Err() == nil {
		return ln
	}
	return nil
}

// openFirst moves the addresses with an open link to the front, since they cost no signature. It overwrites
// its argument.
func (l *linkPool) openFirst(addresses []string) []string {
	open := slices.DeleteFunc(slices.Clone(addresses), func(address string) bool { return l.get(address) == nil })
	return append(open,
		slices.DeleteFunc(addresses, func(address string) bool { return slices.Contains(open, address) })...)
}

// linkTransport sends the requests of one client over the shared links of its key.
type linkTransport struct {
	*linkPool
	dialer    dialer          // accepts only the node keys that this client has pinned; has no client certificate
	cert      tls.Certificate // the client certificate, which handshake adds to a copy of dialer
	alivePath string          // the URL path that a ping requests
}

// RoundTrip implements http.RoundTripper.
func (l *linkTransport) RoundTrip(req *http.Request) (*http.Response, error) {
	ln, err := l.getOrConnect(req.Context(), req.URL.Host)
	if err != nil {
		return nil, err
	}
	// Call the hook as http.Transport would. Client.sendByTransport uses it to learn that the request has a connection.
	if trace := httptrace.ContextClientTrace(req.Context()); trace != nil && trace.GotConn != nil {
		trace.GotConn(httptrace.GotConnInfo{Conn: ln.conn})
	}
	resp, err := ln.RoundTrip(req)
	failed := err != nil && req.Context().Err() == nil
	if failed && ln.Available() == 0 && ln.InFlight() == 0 {
		ln.Close() // idle, yet accepting no request: the node has announced that it is closing the connection
	}
	return resp, err
}

// getOrConnect returns a link to a server whose key this client has pinned. If ctx is cancelled, the handshake
// continues in the background, so that the user's touch is not wasted.
func (l *linkTransport) getOrConnect(ctx context.Context, address string) (*link, error) {
	if ln := l.get(address); ln != nil && l.dialer.pinned(ln.serverKey) {
		return ln, nil
	}
	defer approvalwait.PauseTimeouts(ctx)() // a person may have to touch the key
	results := l.dialGroup.DoChan(address, func() (any, error) {
		if ln := l.get(address); ln != nil && l.dialer.pinned(ln.serverKey) {
			return ln, nil
		}
		return l.connect(address)
	})
	select {
	case <-ctx.Done():
		return nil, ctx.Err()
	case result := <-results:
		if result.Err != nil {
			return nil, result.Err
		}
		ln := result.Val.(*link)
		if !l.dialer.pinned(ln.serverKey) { // a client with different pins opened the link
			return nil, &PinError{Address: address, Fingerprint: ln.serverKey}
		}
		return ln, nil
	}
}

// connect opens a link and stores it in the pool, in place of any previous link to the address.
func (l *linkTransport) connect(address string) (*link, error) {
	// Try an anonymous handshake first, so that handshakeLock is not held while waiting for a node that is down.
	// It also finds the TLS server name, possibly none, with which the handshake succeeds.
	trial, err := l.dialer.dial(l.key.ctx, "", address)
	if err != nil {
		return nil, err
	}
	serverName := trial.(*tls.Conn).ConnectionState().ServerName
	trial.Close()

	l.handshakeLock <- struct{}{}
	defer func() { <-l.handshakeLock }()
	if l.refusal != nil && time.Since(l.refusedAt) < refusalTTL {
		return nil, l.refusal
	}
	ln, err := l.handshake(address, serverName)
	if errors.As(err, new(*SSHAgentError)) {
		l.refusal, l.refusedAt = err, time.Now()
	}
	if err != nil {
		return nil, err
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	if old := l.open[address]; old != nil {
		old.Close()
	}
	l.open[address] = ln
	go l.keepAlive(ln, address)
	return ln, nil
}

// handshake opens a link, at the cost of one signature. It waits for the response to a ping, because a TLS 1.3
// client cannot tell any sooner that the node has abandoned the handshake. The ping thus fails in place of the caller's
// first request, whose failure would leave the caller unable to tell whether the node had executed it.
func (l *linkTransport) handshake(address, serverName string) (*link, error) {
	ctx, cancel := approvalwait.WithTimeout(l.key.ctx, dialTimeout)
	defer cancel()
	key := &handshakeKey{SSHAgentKey: l.key, pause: func() func() { return approvalwait.PauseTimeouts(ctx) }}
	cert, d := l.cert, l.dialer
	cert.PrivateKey = key
	d.clientCerts, d.http2 = []tls.Certificate{cert}, true
	conn, err := d.dialTLS(ctx, address, serverName)
	var ln *link
	if err == nil {
		ln, err = l.startHTTP(ctx, conn.(*tls.Conn), address)
	}
	if key.err != nil { // err contains only the text of this error, since crypto/tls does not wrap it
		return nil, key.err
	}
	return ln, err
}

// startHTTP turns a TLS connection into a link, and pings the node. It closes conn if either step fails.
func (l *linkTransport) startHTTP(ctx context.Context, conn *tls.Conn, address string) (*link, error) {
	transport := &http.Transport{ForceAttemptHTTP2: true,
		DialTLSContext: func(context.Context, string, string) (net.Conn, error) { return conn, nil }}
	httpConn, err := transport.NewClientConn(ctx, "https", address)
	if err != nil {
		conn.Close()
		return nil, err
	}
	ln := &link{httpConn, conn, sha256.Sum256(conn.ConnectionState().PeerCertificates[0].RawSubjectPublicKeyInfo)}
	if err := l.ping(ctx, ln, address); err != nil {
		ln.Close()
		return nil, err
	}
	return ln, nil
}

func (l *linkTransport) ping(ctx context.Context, ln *link, address string) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+address+l.alivePath, nil)
	if err != nil {
		return err
	}
	resp, err := ln.RoundTrip(req)
	if err != nil {
		return err
	}
	io.Copy(io.Discard, io.LimitReader(resp.Body, maxResponseBytes))
	return resp.Body.Close()
}

// keepAlive pings the node periodically. It closes the link when the key is closed or a ping fails.
func (l *linkTransport) keepAlive(ln *link, address string) {
	defer ln.Close()
	for {
		select {
		case <-l.key.ctx.Done():
			return
		case <-time.After(keepAliveInterval):
		}
		ctx, cancel := context.WithTimeout(l.key.ctx, keepAliveInterval)
		err := l.ping(ctx, ln, address)
		cancel()
		if err != nil {
			return
		}
	}
}

// handshakeKey signs for one handshake. It pauses the handshake's timeout meanwhile, and records the outcome.
type handshakeKey struct {
	*SSHAgentKey
	pause func() (resume func())
	err   error
}

// SignMessage implements crypto.MessageSigner.
func (k *handshakeKey) SignMessage(random io.Reader, message []byte,
	options crypto.SignerOpts) (signature []byte, _ error) {
	defer k.pause()()
	signature, k.err = k.SSHAgentKey.SignMessage(random, message, options)
	return signature, k.err
}
