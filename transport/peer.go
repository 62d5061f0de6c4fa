package transport

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/url"
	"sync"
)

// A Handler serves one peer RPC method. from is the authenticated fingerprint of the calling member.
// body has at most [MaxBodySize] bytes, and the handler may retain it. The caller receives the
// returned body, which has the same limit, or the returned error as a [RemoteError].
//
// ctx is cancelled when the caller gives up or is disconnected, when the server is closed, or after
// five minutes.
type Handler func(ctx context.Context, from Fingerprint, body []byte) ([]byte, error)

// Peers implements peer RPC, the request-response protocol between members. It both sends requests
// ([Peers.Call]) and serves them ([Peers.Handle]).
//
// A call is an HTTP/2 POST request whose path is the method name. The [Server] dials, accepts and
// authenticates the TLS connections. Each is wrapped in a [peerConn], which carries the other node's
// fingerprint and appears to net/http as a plain stream.
//
// Concurrent calls to one member share a few pooled connections. The pool is keyed by the member's
// fingerprint, which serves as the host in the request's URL. The network address is therefore not
// part of the request, and is stored separately for the dial.
//
// Peers is safe for concurrent use.
type Peers struct {
	server          *Server
	listener        *queueListener // incoming connections that the server has admitted
	httpServer      *http.Server
	pooledTransport *http.Transport // used by Call
	quickConns      sync.Map        // maps a member's Fingerprint to the *quickConn that CallQuick uses

	mu             sync.Mutex
	closed         bool
	handlers       map[string]Handler     // by method name
	addrs          map[Fingerprint]string // the address most recently passed to Call for each member
	activeHandlers sync.WaitGroup         // incremented under mu, and only while closed is false
}

// newPeers returns the peer RPC endpoint of s, and starts its HTTP server.
func newPeers(s *Server) *Peers {
	p := &Peers{
		server:   s,
		listener: newQueueListener(advertiseAddr(s.advertise)),
		handlers: map[string]Handler{},
		addrs:    map[Fingerprint]string{},
	}

	// The Server has already set up TLS on each connection, so net/http must not add its own. That is
	// all that "unencrypted" means here.
	var protocols http.Protocols
	protocols.SetUnencryptedHTTP2(true)
	http2Config := &http.HTTP2Config{
		MaxConcurrentStreams: maxRequestsPerConn,
		SendPingTimeout:      s.scaleTimeout(pingInterval),
		PingTimeout:          s.scaleTimeout(pingTimeout),
		WriteByteTimeout:     s.scaleTimeout(pingInterval + pingTimeout),
	}
	p.httpServer = &http.Server{
		Handler:        http.HandlerFunc(p.serveHTTP),
		Protocols:      &protocols,
		HTTP2:          http2Config,
		MaxHeaderBytes: maxPeerHeaderBytes,
		BaseContext:    func(net.Listener) context.Context { return s.ctx },
		// Each incoming connection carries its caller's fingerprint. Pass that on to serveHTTP.
		ConnContext: func(ctx context.Context, conn net.Conn) context.Context {
			return context.WithValue(ctx, callerContextKey{}, conn.(*peerConn).peer)
		},
		ErrorLog: slog.NewLogLogger(s.config.Logger.Handler(), slog.LevelDebug),
	}
	p.pooledTransport = p.newHTTPTransport(p.dialPooled)
	s.wg.Go(func() { p.httpServer.Serve(p.listener) })
	return p
}

// callerContextKey is the context key for the [Fingerprint] of the member that sent a request.
type callerContextKey struct{}

// newHTTPTransport returns an HTTP client transport that obtains its connections from dial, and
// uses the same HTTP/2 settings as p.httpServer.
func (p *Peers) newHTTPTransport(
	dial func(ctx context.Context, network, addr string) (net.Conn, error),
) *http.Transport {
	return &http.Transport{
		Protocols:              p.httpServer.Protocols,
		HTTP2:                  p.httpServer.HTTP2,
		DisableCompression:     true,
		IdleConnTimeout:        peerIdleTimeout,
		MaxConnsPerHost:        maxRPCConnsPerPeer,
		MaxResponseHeaderBytes: maxPeerHeaderBytes,
		DialContext:            dial,
	}
}

// Handle registers the handler for a method, replacing any previous one. A method name consists of
// 1 to 64 characters from a-z, 0-9, "-", "_" and ".".
func (p *Peers) Handle(method string, handler Handler) error {
	if !isValidName(method, MaxMethodLen) {
		return fmt.Errorf("transport: cannot register handler: invalid method name %q", method)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.handlers[method] = handler
	return nil
}

// Call sends body to a method of a member, and returns the body of the response. Each may have at
// most [MaxBodySize] bytes. Call reuses an open connection to the member if it can. If ctx has no
// deadline, a timeout of 30 seconds applies.
//
// A *[RemoteError] is the member's own response. An error that wraps [ErrNotMember], [ErrTooLarge]
// or a *[FingerprintError] means that the request was not sent. After any other error, the member
// may or may not have processed the request, so a retry must be idempotent, for example by carrying
// the same request ID in its body.
func (p *Peers) Call(ctx context.Context, peer Peer, method string, body []byte) ([]byte, error) {
	return p.callVia(ctx, p.pooledTransport, peer, method, body)
}

// CallAt is like [Peers.Call], but uses a new connection to peer.Addr and closes it afterwards. A
// response therefore proves that the member is at that address now, whereas a pooled connection may
// lead to another address. The peer may be this node itself.
func (p *Peers) CallAt(ctx context.Context, peer Peer, method string, body []byte) ([]byte, error) {
	oneOff := p.newHTTPTransport(func(ctx context.Context, _, _ string) (net.Conn, error) {
		return p.dialWith(ctx, peer, p.server.dialMember)
	})
	defer oneOff.CloseIdleConnections()
	return p.callVia(ctx, oneOff, peer, method, body)
}

// CallRemoved is like [Peers.CallAt] for a peer that this node no longer lists as a member, such as
// one that a recovery has declared lost. The connection carries only this request and its response,
// so the peer gains no access to this node.
//
// An error that wraps [ErrNotAdmitted] means that the peer is running and has proven its key, but
// did not admit this node as a member.
func (p *Peers) CallRemoved(ctx context.Context, peer Peer, method string, body []byte) ([]byte, error) {
	if err := validateCall(method, body); err != nil {
		return nil, fmt.Errorf("transport: call %s at %s: %w", method, peer.Addr, err)
	}
	// dialAndAwaitWelcome verifies the peer's key and waits until the peer admits this node. Unlike
	// dialMember, it does not require the peer to be a member. While this node's key is being rotated,
	// dialWithEitherKey retries a rejected dial with this node's other key.
	conn, err := p.server.dialWithEitherKey(ctx, peer, protocolPeer, p.server.dialAndAwaitWelcome)
	if err != nil {
		return nil, err
	}
	defer conn.Close()

	oneOff := p.newHTTPTransport(func(context.Context, string, string) (net.Conn, error) {
		return &peerConn{conn, peer.Fingerprint}, nil
	})
	return roundTrip(ctx, oneOff, peer, method, body)
}

// callVia performs a call over the given transport. It adds the method and address to any error
// other than a *[RemoteError].
func (p *Peers) callVia(
	ctx context.Context, via *http.Transport, peer Peer, method string, body []byte,
) ([]byte, error) {
	responseBody, err := p.checkAndSend(ctx, via, peer, method, body)
	if err != nil {
		var remoteErr *RemoteError
		if errors.As(err, &remoteErr) {
			return nil, err
		}
		return nil, fmt.Errorf("transport: call %s at %s: %w", method, peer.Addr, err)
	}
	return responseBody, nil
}

// checkAndSend validates a call and checks that peer is a member, and then sends the request.
func (p *Peers) checkAndSend(
	ctx context.Context, via *http.Transport, peer Peer, method string, body []byte,
) ([]byte, error) {
	if err := validateCall(method, body); err != nil {
		return nil, err
	}
	// Dialling checks the membership too, but a pooled connection can remain open for a moment after
	// its member has been removed.
	if !p.server.config.Directory.IsMember(peer.Fingerprint) {
		return nil, ErrNotMember
	}
	if via == p.pooledTransport {
		// If the pool has to open a new connection, dialPooled needs the member's address.
		if err := p.recordAddr(peer); err != nil {
			return nil, err
		}
	}
	return roundTrip(ctx, via, peer, method, body)
}

// validateCall checks the method name and the size of the body.
func validateCall(method string, body []byte) error {
	if !isValidName(method, MaxMethodLen) {
		return fmt.Errorf("invalid method name %q", method)
	}
	if len(body) > MaxBodySize {
		return ErrTooLarge
	}
	return nil
}

// roundTrip sends one request to peer and returns the body of the response.
func roundTrip(ctx context.Context, via *http.Transport, peer Peer, method string, body []byte) ([]byte, error) {
	if _, ok := ctx.Deadline(); !ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, defaultCallTimeout)
		defer cancel()
	}

	// net/http pools connections by host. Using the fingerprint as the host ties each pooled
	// connection to the member's key, whatever address the member has.
	target := "http://" + peer.Fingerprint.String() + "/" + method
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, target, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	response, err := via.RoundTrip(request)
	if err != nil {
		var urlErr *url.Error
		if errors.As(err, &urlErr) {
			err = urlErr.Err
		}
		return nil, err
	}
	defer response.Body.Close()

	if response.StatusCode != http.StatusOK {
		return nil, readErrorResponse(response)
	}
	// Read one byte more than the limit, to detect a response that exceeds it.
	responseBody, err := io.ReadAll(io.LimitReader(response.Body, MaxBodySize+1))
	if err != nil {
		return nil, err
	}
	if len(responseBody) > MaxBodySize {
		return nil, fmt.Errorf("invalid response: %w", errResponseTooLarge)
	}
	return responseBody, nil
}

// errResponseTooLarge is returned if a response exceeds MaxBodySize. It is distinct from
// [ErrTooLarge], which tells the caller that its request was not sent.
var errResponseTooLarge = errors.New("larger than 1 MiB")

// readErrorResponse returns the *[RemoteError] in the body of response, or another error if the body
// cannot be read or decoded.
func readErrorResponse(response *http.Response) error {
	data, err := io.ReadAll(io.LimitReader(response.Body, maxErrorFrameSize))
	if err != nil {
		return err
	}
	remoteErr, err := decodeError(data)
	if err != nil {
		return fmt.Errorf("status %d: %w", response.StatusCode, err)
	}
	return remoteErr
}

// recordAddr stores peer.Addr for dialPooled, to which net/http passes only the fingerprint. It
// returns ErrClosed if p has been closed.
func (p *Peers) recordAddr(peer Peer) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.addrs[peer.Fingerprint] = peer.Addr
	if p.closed {
		return ErrClosed
	}
	return nil
}

// dialPooled opens a connection for p.pooledTransport. addr is not a network address: it consists of
// the host in the request's URL, which is the member's fingerprint, and a port that net/http has added.
// dialPooled tries the address that recordAddr stored, and any others that the Directory has for the member.
func (p *Peers) dialPooled(ctx context.Context, _, addr string) (net.Conn, error) {
	host, _, err := net.SplitHostPort(addr)
	if err != nil {
		return nil, err
	}
	fingerprint, err := ParseFingerprint(host)
	if err != nil {
		return nil, err
	}
	p.mu.Lock()
	peerAddr := p.addrs[fingerprint]
	p.mu.Unlock()
	return p.dialWith(ctx, Peer{fingerprint, peerAddr}, p.server.dialAnyAddr)
}

// dialWith opens a peer RPC connection with dial, and hides its TLS from net/http.
func (p *Peers) dialWith(
	ctx context.Context, peer Peer, dial func(context.Context, Peer, string) (*tls.Conn, error),
) (net.Conn, error) {
	conn, err := dial(ctx, peer, protocolPeer)
	if err != nil {
		return nil, err
	}
	return &peerConn{conn, peer.Fingerprint}, nil
}

// close stops serving requests, closes the idle pooled connections, and waits for running handlers
// to return.
func (p *Peers) close() {
	p.mu.Lock()
	p.closed = true
	p.mu.Unlock()
	p.listener.Close()
	p.httpServer.Close()
	p.pooledTransport.CloseIdleConnections()
	p.activeHandlers.Wait()
}
