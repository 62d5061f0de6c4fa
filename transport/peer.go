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

// Handler answers one method for a member. from is the caller's proven fingerprint. body has at
// most MaxBodySize bytes, and the handler may keep it. ctx ends when the caller gives up, is removed,
// or the server closes.
type Handler func(ctx context.Context, from Fingerprint, body []byte) ([]byte, error)

// Peers sends and answers requests between members: HTTP/2 inside kc-peer/1 streams, many
// requests at a time on up to maxRPCConnsPerPeer connections to each peer.
type Peers struct {
	server          *Server
	listener        *queueListener
	httpServer      *http.Server
	pooledTransport *http.Transport

	mu             sync.Mutex
	closed         bool
	handlers       map[string]Handler
	addrs          map[Fingerprint]string // where to dial, as last named by a caller
	activeHandlers sync.WaitGroup         // handlers
}

func newPeers(s *Server) *Peers {
	p := &Peers{
		server:   s,
		listener: newQueueListener(advertiseAddr(s.advertise)),
		handlers: map[string]Handler{},
		addrs:    map[Fingerprint]string{},
	}
	// TLS is done below; what net/http sees is a plain stream with HTTP/2.
	var protocols http.Protocols
	protocols.SetUnencryptedHTTP2(true)
	settings := &http.HTTP2Config{
		MaxConcurrentStreams: maxRequestsPerConn,
		SendPingTimeout:      s.scaleTimeout(pingInterval),
		PingTimeout:          s.scaleTimeout(pingTimeout),
		WriteByteTimeout:     s.scaleTimeout(pingInterval + pingTimeout),
	}
	p.httpServer = &http.Server{
		Handler:        http.HandlerFunc(p.serveHTTP),
		Protocols:      &protocols,
		HTTP2:          settings,
		MaxHeaderBytes: 8 << 10,
		BaseContext:    func(net.Listener) context.Context { return s.ctx },
		ConnContext: func(ctx context.Context, conn net.Conn) context.Context {
			return context.WithValue(ctx, callerContextKey{}, conn.(*peerConn).peer)
		},
		ErrorLog: slog.NewLogLogger(s.config.Logger.Handler(), slog.LevelDebug),
	}
	p.pooledTransport = p.newHTTPTransport(p.dialPooled)
	s.wg.Go(func() { p.httpServer.Serve(p.listener) })
	return p
}

type callerContextKey struct{}

// newHTTPTransport returns the client side, with the same protocol settings as the server side.
func (p *Peers) newHTTPTransport(dial func(ctx context.Context, network, addr string) (net.Conn, error)) *http.Transport {
	return &http.Transport{
		Protocols:              p.httpServer.Protocols,
		HTTP2:                  p.httpServer.HTTP2,
		DisableCompression:     true,
		IdleConnTimeout:        peerIdleTimeout,
		MaxConnsPerHost:        maxRPCConnsPerPeer,
		MaxResponseHeaderBytes: 8 << 10,
		DialContext:            dial,
	}
}

// Handle registers the handler of a method: 1 to 64 of a-z, 0-9, "-", "_" and
// ".". Registering a method again replaces its handler.
func (p *Peers) Handle(method string, handler Handler) error {
	if !isValidName(method, MaxMethodLen) {
		return fmt.Errorf("transport: handle: %q is no method name", method)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.handlers[method] = handler
	return nil
}

// Call sends body to a peer's method and returns its answer, each at most
// MaxBodySize bytes. It dials where no connection is open. A context without a
// deadline gets 30 seconds.
//
// A *RemoteError is the peer's own answer. ErrNotMember, ErrTooLarge and a
// *FingerprintError mean that nothing was sent. After any other error the peer
// may or may not have acted: callers repeat with the same request ID.
func (p *Peers) Call(ctx context.Context, peer Peer, method string, body []byte) ([]byte, error) {
	return p.callVia(ctx, p.pooledTransport, peer, method, body)
}

// CallAt is Call over a new connection to the peer's address, which is closed afterwards. So the
// peer that answers is at this address at that time, wherever other connections to it lead. The
// peer may be this server itself.
func (p *Peers) CallAt(ctx context.Context, peer Peer, method string, body []byte) ([]byte, error) {
	alone := p.newHTTPTransport(func(ctx context.Context, _, _ string) (net.Conn, error) {
		return p.dialWith(ctx, peer, p.server.dialMember)
	})
	defer alone.CloseIdleConnections()
	return p.callVia(ctx, alone, peer, method, body)
}

// CallRemoved is like CallAt for a peer that this node no longer regards as a member. The connection carries only this
// request and its response, so the peer gains no access to this node. [ErrNotAdmitted] means that the peer runs and has
// proved its key, but does not regard this node as a member.
func (p *Peers) CallRemoved(ctx context.Context, peer Peer, method string, body []byte) ([]byte, error) {
	dialCtx, cancel := context.WithTimeout(ctx, p.server.scaleTimeout(dialTimeout))
	defer cancel()
	conn, err := p.server.dialAndAwaitWelcome(dialCtx, p.server.identities.Load().current, peer, protocolPeer)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	single := p.newHTTPTransport(func(context.Context, string, string) (net.Conn, error) {
		return &peerConn{conn, peer.Fingerprint}, nil
	})
	return roundTrip(ctx, single, peer, method, body)
}

func (p *Peers) callVia(ctx context.Context, over *http.Transport, peer Peer, method string, body []byte) ([]byte, error) {
	answer, err := p.checkAndSend(ctx, over, peer, method, body)
	if err != nil {
		var remote *RemoteError
		if errors.As(err, &remote) {
			return nil, err
		}
		return nil, fmt.Errorf("transport: call %s at %s: %w", method, peer.Addr, err)
	}
	return answer, nil
}

func (p *Peers) checkAndSend(ctx context.Context, over *http.Transport, peer Peer, method string, body []byte) ([]byte, error) {
	if !isValidName(method, MaxMethodLen) {
		return nil, fmt.Errorf("%q is no method name", method)
	}
	if len(body) > MaxBodySize {
		return nil, ErrTooLarge
	}
	// A pooled connection may stay for a moment after its peer was removed.
	if !p.server.config.Directory.IsMember(peer.Fingerprint) {
		return nil, ErrNotMember
	}
	if over == p.pooledTransport && !p.recordAddr(peer) {
		return nil, ErrClosed
	}
	return roundTrip(ctx, over, peer, method, body)
}

// roundTrip sends one request and reads its response.
func roundTrip(ctx context.Context, over *http.Transport, peer Peer, method string, body []byte) ([]byte, error) {
	if _, ok := ctx.Deadline(); !ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, defaultCallTimeout)
		defer cancel()
	}
	// The host is the fingerprint: net/http pools by host, and a connection belongs to a key,
	// whatever address the peer has.
	target := "http://" + peer.Fingerprint.String() + "/" + method
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, target, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	response, err := over.RoundTrip(request)
	if err != nil {
		var wrapped *url.Error
		if errors.As(err, &wrapped) {
			err = wrapped.Err
		}
		return nil, err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return nil, readErrorResponse(response)
	}
	answer, err := io.ReadAll(io.LimitReader(response.Body, MaxBodySize+1))
	if err != nil {
		return nil, err
	}
	if len(answer) > MaxBodySize {
		return nil, fmt.Errorf("answer: %w", errResponseTooLarge)
	}
	return answer, nil
}

// errResponseTooLarge is not ErrTooLarge, which promises that nothing was sent.
var errResponseTooLarge = errors.New("larger than 1 MiB")

func readErrorResponse(response *http.Response) error {
	data, err := io.ReadAll(io.LimitReader(response.Body, maxErrorFrameSize))
	if err != nil {
		return err
	}
	remote, err := decodeError(data)
	if err != nil {
		return fmt.Errorf("status %d: %w", response.StatusCode, err)
	}
	return remote
}

func (p *Peers) recordAddr(peer Peer) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.addrs[peer.Fingerprint] = peer.Addr
	return !p.closed
}

// dialPooled makes a new connection for net/http; addr is a fingerprint with a port.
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
	target := p.addrs[fingerprint]
	p.mu.Unlock()
	return p.dialWith(ctx, Peer{fingerprint, target}, p.server.dialAnyAddr)
}

func (p *Peers) dialWith(ctx context.Context, peer Peer, dial func(context.Context, Peer, string) (*tls.Conn, error)) (net.Conn, error) {
	conn, err := dial(ctx, peer, protocolPeer)
	if err != nil {
		return nil, err
	}
	return &peerConn{conn, peer.Fingerprint}, nil
}

// close ends the handlers and the pooled connections.
func (p *Peers) close() {
	p.mu.Lock()
	p.closed = true
	p.mu.Unlock()
	p.listener.Close()
	p.httpServer.Close()
	p.pooledTransport.CloseIdleConnections()
	p.activeHandlers.Wait()
}
