package transport

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/internal/system/accept"
)

// Config says who a server is and where. Identity, Listen and Directory are
// required.
type Config struct {
	// Identity is this node's key pair.
	Identity *Identity // see also Server.SetIdentities
	// Network is how connections are made; nil means TCP().
	Network Network
	// Listen is the address of the one port, host:port.
	Listen string
	// Advertise is the address that peers are told to dial; empty means the
	// address listened on. It must not be a wildcard: Raft hands it out.
	Advertise string
	// APIListen is a separate address for the API; empty means Listen. If it is set, Listen does
	// not speak HTTP.
	APIListen string
	// APICertificate is an ordinary certificate for API clients that do not know the members'
	// keys. Clients see it if it is valid for the name that they ask for. Those that connect to
	// an IP address see it if it has any IP address. Nil means that every client sees the
	// Identity. See also Server.SetAPICertificate.
	APICertificate *tls.Certificate
	// Directory tells who is a member.
	Directory Directory
	// RoundTrip is the greatest round trip to a member: see [ScaleTimeout]. 0 is DefaultRoundTrip.
	RoundTrip time.Duration
	// Logger receives refusals at Debug and failures at Warn; nil discards.
	Logger *slog.Logger
}

func (c *Config) validate() error {
	switch {
	case c.Identity == nil:
		return errors.New("transport: config: no identity")
	case c.Directory == nil:
		return errors.New("transport: config: no directory")
	case c.Listen == "":
		return errors.New("transport: config: no address to listen on")
	}
	if c.Network == nil {
		c.Network = TCP()
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	return nil
}

// Server is one node's side of all connections: it listens, dials and keeps track of every
// connection. Its methods may be called from any goroutine.
type Server struct {
	config     Config
	advertise  string
	ctx        context.Context
	cancel     context.CancelFunc
	listeners  []net.Listener
	handshakes *handshakeLimiter
	tracker    *connTracker
	identities atomic.Pointer[identityPair]
	apiCert    atomic.Pointer[tls.Certificate] // Config.APICertificate, as it is now
	wg         sync.WaitGroup

	raft            *RaftLayer
	peers           *Peers
	gossipListener  *queueListener
	apiListener     *queueListener
	clientConns     *connLimiter // API connections of registered keys
	strangerConns   *connLimiter // and of all others
	unverifiedJoins *connLimiter // join requests that are not proven yet
	runningJoins    chan struct{}
	verifiedJoins   chan struct{} // one for each join that runs or waits for its turn
	joinHandler     atomic.Pointer[JoinHandler]
}

// Listen starts a server. Close ends it.
func Listen(config Config) (*Server, error) {
	if err := config.validate(); err != nil {
		return nil, err
	}
	listener, err := config.Network.Listen(config.Listen)
	if err != nil {
		return nil, fmt.Errorf("transport: listen on %s: %w", config.Listen, err)
	}
	advertise := config.Advertise
	if advertise == "" {
		advertise = listener.Addr().String()
	}
	if err := validateAdvertiseAddr(advertise); err != nil {
		listener.Close()
		return nil, err
	}
	s := &Server{
		config:          config,
		advertise:       advertise,
		listeners:       []net.Listener{listener},
		handshakes:      newHandshakeLimiter(),
		tracker:         newConnTracker(),
		clientConns:     newConnLimiter(clientLimits),
		strangerConns:   newConnLimiter(strangerLimits),
		unverifiedJoins: newConnLimiter(unverifiedJoinLimits),
		runningJoins:    make(chan struct{}, maxConcurrentJoins),
		verifiedJoins:   make(chan struct{}, maxConcurrentJoins+maxWaitingJoins),
	}
	s.clientConns.evictOnlyIdle = true
	s.identities.Store(&identityPair{current: config.Identity})
	s.apiCert.Store(config.APICertificate)
	s.ctx, s.cancel = context.WithCancel(context.Background())
	addr := advertiseAddr(advertise)
	s.gossipListener, s.apiListener = newQueueListener(addr), newQueueListener(addr)
	s.raft = newRaftLayer(s)
	if config.APIListen != "" {
		separate, err := config.Network.Listen(config.APIListen)
		if err != nil {
			listener.Close()
			return nil, fmt.Errorf("transport: listen for the API on %s: %w", config.APIListen, err)
		}
		s.listeners = append(s.listeners, separate)
		s.apiListener.addr = separate.Addr()
	}
	s.peers = newPeers(s)
	for i, l := range s.listeners {
		separate := len(s.listeners) > 1
		settings := s.serverTLSConfig(i == 0, i == 1 || !separate)
		s.wg.Go(func() { s.acceptLoop(l, settings) })
	}
	return s, nil
}

// validateAdvertiseAddr refuses an address that no peer can dial.
func validateAdvertiseAddr(addr string) error {
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return fmt.Errorf("transport: advertise %q: %w", addr, err)
	}
	if ip := net.ParseIP(host); host == "" || port == "" || port == "0" || ip != nil && ip.IsUnspecified() {
		return fmt.Errorf("transport: advertise %q: peers cannot dial that: give this node's own address", addr)
	}
	return nil
}

// Addr returns the address that peers are told to dial.
func (s *Server) Addr() string { return s.advertise }

// Fingerprint returns the fingerprint of this node's key.
func (s *Server) Fingerprint() Fingerprint { return s.identities.Load().current.fingerprint }

// SetIdentities changes this node's key. Other, which may be nil, is for peers that do not know
// current: it is shown to those that ask for it, and tried where current is not admitted. Open
// connections stay as they are. Each peer cuts those whose key it does not believe any more.
func (s *Server) SetIdentities(current, other *Identity) {
	s.identities.Store(&identityPair{current, other})
}

// Raft returns the stream layer for raft.NewNetworkTransport.
func (s *Server) Raft() *RaftLayer { return s.raft }

// Peers returns the caller and the methods of peer RPC.
func (s *Server) Peers() *Peers { return s.peers }

// APIListener returns a listener of TLS connections, handshake done, for http.Server.Serve, which finds
// h2 or http/1.1 by itself. Callers may be anybody; PeerFingerprint(*r.TLS) tells who. Closing
// the listener stops only the API.
func (s *Server) APIListener() net.Listener { return s.apiListener }

// ConnState is the ConnState function for the http.Server that answers on API. It tells this
// server which connections have no request. If a client has many connections, these make room for
// new ones.
func (s *Server) ConnState(conn net.Conn, state http.ConnState) {
	secured, ok := conn.(*tls.Conn)
	if !ok || state != http.StateIdle && state != http.StateActive {
		return
	}
	if c, ok := secured.NetConn().(*trackedConn); ok && c.class == classClient {
		c.slot.Load().setIdle(state == http.StateIdle)
	}
}

// Disconnect closes every connection with a fingerprint at once, in both directions: Raft, peer RPC,
// gossip, join and API. Call it after the Directory has forgotten the fingerprint. Otherwise the
// peer may be connected again before Cut returns.
func (s *Server) Disconnect(f Fingerprint) {
	if n := s.tracker.closeOwnedBy(f); n > 0 {
		s.config.Logger.Info("cut connections", "peer", f.String(), "connections", n)
	}
}

// DisconnectRemoved cuts every peer that has a member's connection, but that the Directory does not call
// a member any more. It is for a Directory whose state was old: that may have called a peer a
// member that had been removed long before.
func (s *Server) DisconnectRemoved() {
	for _, f := range s.tracker.connectedMembers() {
		if !s.config.Directory.IsMember(f) {
			s.Disconnect(f)
		}
	}
}

// Close ends all connections, waits for handlers to return and ends every
// goroutine of the server. Close a Gossip first, and shut Raft down first.
func (s *Server) Close() error {
	s.cancel()
	var errs []error
	for _, l := range s.listeners {
		if err := l.Close(); err != nil && !errors.Is(err, net.ErrClosed) {
			errs = append(errs, err)
		}
	}
	for _, q := range []*queueListener{s.raft.listener, s.gossipListener, s.apiListener} {
		q.Close()
	}
	s.tracker.closeAll()
	s.peers.close()
	s.wg.Wait()
	return errors.Join(errs...)
}

// serverListener says net.ErrClosed once the server is closed: a program's listener may have its own error for that.
type serverListener struct {
	net.Listener
	server *Server
}

func (l serverListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil && l.server.ctx.Err() != nil {
		return nil, net.ErrClosed
	}
	return conn, err
}

// acceptLoop never waits for a caller: each handshake has its own goroutine.
func (s *Server) acceptLoop(l net.Listener, settings *tls.Config) {
	l = accept.Retrying(serverListener{l, s}, s.config.Logger)
	for {
		raw, err := l.Accept()
		if err != nil {
			if !errors.Is(err, net.ErrClosed) {
				s.config.Logger.Error("no more connections are accepted", "error", err)
			}
			return
		}
		conn, ok := s.tracker.add(raw)
		if !ok {
			return
		}
		h, err := s.handshakes.admit(s.ctx, conn)
		if err != nil {
			conn.Close()
			continue
		}
		s.wg.Go(func() { s.serveConn(conn, settings, h) })
	}
}

func (s *Server) serveConn(conn *trackedConn, settings *tls.Config, h *pendingHandshake) {
	ctx, cancel := context.WithCancel(s.ctx)
	defer cancel()
	timeout := time.AfterFunc(s.scaleTimeout(handshakeTimeout), cancel)
	defer timeout.Stop()
	conn.onClientHello = func(api bool) error {
		timeout.Stop()
		limit := s.scaleTimeout(handshakeTimeout)
		if api {
			limit = apiHandshakeTimeout
		}
		defer timeout.Reset(limit)
		return h.moveToPostHello(ctx)
	}
	secured := tls.Server(conn, settings)
	err := secured.HandshakeContext(ctx)
	h.release()
	if err == nil {
		err = s.admitAndDispatch(conn, secured)
	}
	if err != nil {
		conn.Close()
		s.config.Logger.Debug("connection refused", "from", conn.RemoteAddr().String(), "error", err)
	}
}

// admitAndDispatch checks who the caller has proven to be, and hands the connection to the protocol that the
// caller asked for.
func (s *Server) admitAndDispatch(conn *trackedConn, secured *tls.Conn) error {
	state := secured.ConnectionState()
	caller, _ := PeerFingerprint(state)
	protocol := state.NegotiatedProtocol
	kind := s.classifyConn(protocol, caller)
	if !s.tracker.setOwner(conn, caller, kind) {
		return fmt.Errorf("transport: %s from %s: too many connections", protocol, caller)
	}
	if kind == classMember {
		// Asked after own, so that a removal either is seen here or cuts this connection.
		if !s.config.Directory.IsMember(caller) {
			return s.rejectNonMember(secured, caller)
		}
		s.handshakes.memberHosts.add(hostOf(conn.RemoteAddr()))
		if err := writeAdmissionByte(secured, welcomeByte); err != nil {
			return err
		}
	}
	switch kind {
	case classClient:
		if err := s.tracker.acquireSlot(s.ctx, conn, s.clientConns, caller.String()); err != nil {
			return err
		}
	case classStranger:
		if err := s.tracker.acquireSlot(s.ctx, conn, s.strangerConns, hostOf(conn.RemoteAddr())); err != nil {
			return err
		}
	}
	switch protocol {
	case protocolRaft:
		return s.raft.listener.enqueue(secured)
	case protocolPeer:
		return s.peers.listener.enqueue(&peerConn{secured, caller})
	case protocolGossip:
		return s.gossipListener.enqueue(&peerConn{secured, caller})
	case protocolJoin:
		s.serveJoin(conn, secured, caller)
		return nil
	case protocolHTTP2, protocolHTTP1, "":
		return s.apiListener.enqueue(secured)
	}
	return fmt.Errorf("transport: unknown protocol %q", protocol)
}

// rejectNonMember refuses a caller that is no member. If it was one, it is told that it was removed.
func (s *Server) rejectNonMember(secured *tls.Conn, caller Fingerprint) error {
	if !s.config.Directory.WasMember(caller) {
		return ErrNotMember
	}
	return errors.Join(ErrNotMember, writeAdmissionByte(secured, removedByte))
}

func (s *Server) classifyConn(protocol string, caller Fingerprint) connClass {
	switch protocol {
	case protocolRaft, protocolPeer, protocolGossip:
		return classMember
	case protocolJoin:
		return classJoiner
	}
	if s.config.Directory.IsMember(caller) || s.config.Directory.IsClient(caller) {
		return classClient
	}
	return classStranger
}
