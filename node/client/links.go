package client

import (
	"context"
	"crypto"
	"crypto/sha256"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/keycustodian/keycustodian/internal/approvalwait"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

const (
	// keepAliveInterval is the pause between the requests that keep a link open. A node closes a connection after
	// two minutes without one.
	keepAliveInterval = 45 * time.Second
	// refusalTTL is how long no link is made after the agent gave no signature, so that a person who
	// has refused is not asked again for each node and each request.
	refusalTTL = 10 * time.Second
	// legacyHandshakeTimeout is how long a node up to 0.2.0 waits for a handshake.
	legacyHandshakeTimeout = 2 * time.Second
)

// linkPool are the connections of a key in ssh-agent, one for each address. They speak HTTP/2, so that
// requests at the same time need no further handshake. A node checks the caller's rights at each request.
type linkPool struct {
	key       *SSHAgentKey
	dialGroup singleflight.Group // by address
	// handshakeLock lets one handshake run at a time, so that no node's timeout runs during the touch for another node.
	handshakeLock chan struct{}
	refusal       error // guarded by turn
	refusedAt     time.Time

	mu   sync.Mutex
	open map[string]*link
}

type link struct {
	*http.ClientConn
	conn   net.Conn
	server Fingerprint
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

// openFirst moves the addresses to the front that need no signature.
func (l *linkPool) openFirst(addresses []string) []string {
	open := slices.DeleteFunc(slices.Clone(addresses), func(address string) bool { return l.get(address) == nil })
	return append(open, slices.DeleteFunc(addresses, func(address string) bool { return slices.Contains(open, address) })...)
}

// linkTransport is the transport of one client whose key has links.
type linkTransport struct {
	*linkPool
	dialer    dialer // with the pins of that client, and without a certificate
	cert      tls.Certificate
	alivePath string
}

// RoundTrip implements http.RoundTripper.
func (l *linkTransport) RoundTrip(req *http.Request) (*http.Response, error) {
	ln, err := l.getOrConnect(req.Context(), req.URL.Host)
	if err != nil {
		return nil, err
	}
	if trace := httptrace.ContextClientTrace(req.Context()); trace != nil && trace.GotConn != nil {
		trace.GotConn(httptrace.GotConnInfo{Conn: ln.conn})
	}
	resp, err := ln.RoundTrip(req)
	if err != nil && req.Context().Err() == nil && ln.Available() == 0 && ln.InFlight() == 0 {
		ln.Close() // the node has announced its end
	}
	return resp, err
}

// getOrConnect returns a link to a server that this client has pinned. A link is finished even if ctx ends,
// so that no touch is in vain.
func (l *linkTransport) getOrConnect(ctx context.Context, address string) (*link, error) {
	if ln := l.get(address); ln != nil && l.dialer.pinned(ln.server) {
		return ln, nil
	}
	defer approvalwait.PauseTimeouts(ctx)() // a person may have to touch the key
	results := l.dialGroup.DoChan(address, func() (any, error) {
		if ln := l.get(address); ln != nil && l.dialer.pinned(ln.server) {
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
		if !l.dialer.pinned(ln.server) { // another client has made it
			return nil, &PinError{Address: address, Fingerprint: ln.server}
		}
		return ln, nil
	}
}

func (l *linkTransport) connect(address string) (*link, error) {
	// A handshake without the key comes first, so that a node that is down never has the turn.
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
	if errors.Is(err, errSignedLate) { // the agent may have the PIN now, or the card remember the touch
		ln, err = l.handshake(address, serverName)
	}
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

var errSignedLate = errors.New("the node did not wait for it")

// handshake costs one signature. It returns when the node has answered a request: in TLS 1.3 a client
// cannot tell earlier that the node has given up, and a change would then have an unknown outcome.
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
	switch {
	case key.err != nil: // crypto/tls keeps only its text
		return nil, key.err
	case err != nil && key.elapsed >= legacyHandshakeTimeout:
		return nil, &SSHAgentError{fmt.Errorf("the signature took %s, and %w", words.Duration(key.elapsed.Round(time.Second)), errSignedLate),
			"nodes up to 0.2.0 wait two seconds: touch the key at once, or upgrade them"}
	}
	return ln, err
}

func (l *linkTransport) startHTTP(ctx context.Context, conn *tls.Conn, address string) (*link, error) {
	transport := &http.Transport{ForceAttemptHTTP2: true, DialTLSContext: func(context.Context, string, string) (net.Conn, error) { return conn, nil }}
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

// keepAlive keeps a link open until the key is closed or the node fails.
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

// handshakeKey stops the timeout of a handshake while it signs, and records the outcome.
type handshakeKey struct {
	*SSHAgentKey
	pause   func() (resume func())
	elapsed time.Duration
	err     error
}

// SignMessage implements crypto.MessageSigner.
func (k *handshakeKey) SignMessage(random io.Reader, message []byte, options crypto.SignerOpts) (signature []byte, _ error) {
	defer k.pause()()
	start := time.Now()
	signature, k.err = k.SSHAgentKey.SignMessage(random, message, options)
	k.elapsed = time.Since(start)
	return signature, k.err
}
