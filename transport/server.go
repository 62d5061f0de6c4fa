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

// Config configures a [Server]. Identity, Listen and Directory are required.
type Config struct {
	// Identity is this node's key pair. [Server.SetIdentities] can replace it later.
	Identity *Identity

	// Network is used to listen and to dial. If nil, [TCP] is used.
	Network Network

	// Listen is the address to listen on, as host:port.
	Listen string

	// Advertise is the address at which other nodes reach this one. If empty, the listener's
	// address is used. Raft passes it to other nodes, so it must not be a wildcard address.
	Advertise string

	// APIListen is an optional separate address for the HTTP API. If it is set, the API is served
	// only there. Otherwise the API shares the Listen address.
	APIListen string

	// APICertificate is an optional conventional certificate for API clients, such as browsers,
	// that verify a host name instead of the node's key. [Server.SetAPICertificate] can replace it.
	//
	// Such a client is shown this certificate if it supports the certificate's algorithms and
	// requests a name for which the certificate is valid. A client that connects to an IP address
	// sends no name. In that case, it is enough that the certificate lists any IP address. All other
	// clients are shown the certificate of Identity.
	APICertificate *tls.Certificate

	// Directory reports which keys belong to members and clients.
	Directory Directory

	// RoundTrip is the longest expected round-trip time to a member. Short network timeouts, such as
	// those of dials and pings, are scaled to it with [ScaleTimeout]. Zero means [DefaultRoundTrip].
	RoundTrip time.Duration

	// Logger receives the server's log. Refused connections are logged at level Debug. If nil,
	// nothing is logged.
	Logger *slog.Logger
}

// validate checks the required fields and fills in the defaults for Network and Logger.
func (c *Config) validate() error {
	switch {
	case c.Identity == nil:
		return errors.New("transport: Config.Identity must be set")
	case c.Directory == nil:
		return errors.New("transport: Config.Directory must be set")
	case c.Listen == "":
		return errors.New("transport: Config.Listen must be set")
	}
	if c.Network == nil {
		c.Network = TCP()
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	return nil
}

// A Server is a node's network endpoint. It accepts connections, dials other members, and tracks
// the open connections so that those of a removed member or client can be closed.
//
// An incoming connection first completes a TLS handshake, which establishes the caller's key, if
// any, and selects a protocol by ALPN. The server then checks that the caller may use that protocol
// and applies the connection limits. Finally it queues the connection on the in-process listener
// for Raft, peer RPC, gossip or the HTTP API, or serves it directly if it carries a join request or
// quick calls (see [Peers.CallQuick]).
//
// There are several connection limits, so that a flood from unknown callers cannot lock out members
// and registered clients. An API caller without a registered key is called a stranger. A slot is a
// connection's place within one limit. When a limit is reached, an existing connection may be evicted
// (closed) to admit a new one.
//
// A Server is safe for concurrent use.
type Server struct {
	config     Config
	advertise  string          // Config.Advertise, or its default
	ctx        context.Context // cancelled by Close
	cancel     context.CancelFunc
	listeners  []net.Listener                  // for Config.Listen, then for Config.APIListen if it is set
	handshakes *handshakeLimiter               // limits the incoming TLS handshakes in progress
	tracker    *connTracker                    // the open connections, and the key at the other end of each
	identities atomic.Pointer[identityPair]    // this node's keys; see SetIdentities
	apiCert    atomic.Pointer[tls.Certificate] // current value of Config.APICertificate
	wg         sync.WaitGroup                  // the goroutines that accept and set up connections

	// The destinations of admitted connections, one for each protocol.
	raft           *RaftLayer
	peers          *Peers
	gossipListener *queueListener
	apiListener    *queueListener

	clientConns     *connLimiter  // API connections of callers with a registered key
	strangerConns   *connLimiter  // API connections of all other callers
	unverifiedJoins *connLimiter  // join connections until the signature of their request has been verified
	runningJoins    chan struct{} // semaphore for running join handlers
	verifiedJoins   chan struct{} // semaphore for join handlers that are running or waiting to run
	joinHandler     atomic.Pointer[JoinHandler]
}

// Listen opens the configured addresses and returns a server that is accepting connections. The
// caller must call [Server.Close] when it is done.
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
	s.clientConns.admitAsBusy = true // a client's connection cannot be evicted until ConnState marks it as idle
	s.identities.Store(&identityPair{current: config.Identity})
	s.apiCert.Store(config.APICertificate)
	s.ctx, s.cancel = context.WithCancel(context.Background())
	addr := advertiseAddr(advertise)
	s.gossipListener = newQueueListener(addr)
	s.apiListener = newQueueListener(addr)
	s.raft = newRaftLayer(s)

	if config.APIListen != "" {
		separateListener, err := config.Network.Listen(config.APIListen)
		if err != nil {
			listener.Close()
			return nil, fmt.Errorf("transport: listen for the API on %s: %w", config.APIListen, err)
		}
		s.listeners = append(s.listeners, separateListener)
		s.apiListener.addr = separateListener.Addr()
	}

	s.peers = newPeers(s)
	for i, l := range s.listeners {
		// The first listener serves other nodes, and the last serves the API. They may be the same one.
		servesPeers := i == 0
		servesAPI := i == len(s.listeners)-1
		tlsConfig := s.serverTLSConfig(servesPeers, servesAPI)
		s.wg.Go(func() { s.acceptLoop(l, tlsConfig) })
	}
	return s, nil
}

// validateAdvertiseAddr returns an error unless addr names a specific host and port, as it must
// for other nodes to dial it.
func validateAdvertiseAddr(addr string) error {
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return fmt.Errorf("transport: invalid advertise address %q: %w", addr, err)
	}
	ip := net.ParseIP(host)
	isWildcardHost := host == "" || (ip != nil && ip.IsUnspecified())
	isWildcardPort := port == "" || port == "0"
	if isWildcardHost || isWildcardPort {
		return fmt.Errorf("transport: cannot advertise %q: other nodes cannot connect to a wildcard host or port; "+
			"specify this node's own address", addr)
	}
	return nil
}

// Addr returns the advertised address, at which other nodes reach this one.
func (s *Server) Addr() string { return s.advertise }

// Fingerprint returns the fingerprint of this node's current key.
func (s *Server) Fingerprint() Fingerprint { return s.identities.Load().current.fingerprint }

// SetIdentities replaces this node's key for future connections.
//
// While the node key is being rotated, some members know only the old key and some only the new
// one. The server presents alternate to nodes that request it, and retries a dial with alternate
// if a member rejects current. Outside a rotation, alternate is nil.
//
// Open connections are not affected. Each member closes them once it stops trusting their key.
func (s *Server) SetIdentities(current, alternate *Identity) {
	s.identities.Store(&identityPair{current, alternate})
}

// Raft returns the stream layer to pass to raft.NewNetworkTransport.
func (s *Server) Raft() *RaftLayer { return s.raft }

// Peers returns the endpoint for peer RPC, which sends and serves requests between members.
func (s *Server) Peers() *Peers { return s.peers }

// APIListener returns the listener to pass to [http.Server.Serve]. It yields TLS connections whose
// handshake is complete, and which carry HTTP/2 or HTTP/1.1.
//
// Anybody can connect, so handlers must identify the caller with PeerFingerprint(*r.TLS) and
// authorise it. Closing the listener stops the API, but not the server's other protocols.
func (s *Server) APIListener() net.Listener { return s.apiListener }

// ConnState must be installed as the ConnState hook of the [http.Server] that serves
// [Server.APIListener]. It records which connections of registered clients are idle. When a limit
// on those connections is reached, only idle ones are evicted to admit new ones.
func (s *Server) ConnState(conn net.Conn, state http.ConnState) {
	tlsConn, ok := conn.(*tls.Conn)
	if !ok || (state != http.StateIdle && state != http.StateActive) {
		return
	}
	// The connection below TLS holds the slot in s.clientConns.
	if c, ok := tlsConn.NetConn().(*trackedConn); ok && c.class == classClient {
		c.slot.Load().setIdle(state == http.StateIdle)
	}
}

// Disconnect immediately closes the incoming and outgoing connections of all protocols with the
// peer whose key is f. Remove f from the [Directory] first, or the peer can simply reconnect.
//
// A connection opened by [Peers.CallRemoved] is not affected.
func (s *Server) Disconnect(f Fingerprint) {
	if n := s.tracker.closeOwnedBy(f); n > 0 {
		s.config.Logger.Info("closed all connections with peer", "peer", f.String(), "connections", n)
	}
}

// DisconnectRemoved disconnects every peer that is connected as a member, but that the [Directory]
// no longer lists.
//
// Calling [Server.Disconnect] for each removal is not enough. A Directory with stale state can admit
// a member that was removed long ago. When the state catches up, the node may never see that removal
// as a separate event.
func (s *Server) DisconnectRemoved() {
	for _, f := range s.tracker.connectedMembers() {
		if !s.config.Directory.IsMember(f) {
			s.Disconnect(f)
		}
	}
}

// Close stops listening, closes all connections, and waits for running peer RPC and join handlers
// to return. The caller should first close the [Gossip], if any, and shut down Raft.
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

// A serverListener reports any Accept error as [net.ErrClosed] once the server is closed. The closed
// listener of a custom [Network] may return a different error, and acceptLoop would then retry for ever.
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

// acceptLoop accepts connections until l is closed or fails permanently. Each handshake runs in
// its own goroutine, so a slow caller cannot block the loop.
func (s *Server) acceptLoop(l net.Listener, tlsConfig *tls.Config) {
	// The wrapper retries a failed Accept, for example while the process is out of file descriptors.
	l = accept.WithRetry(serverListener{l, s}, s.config.Logger)
	for {
		rawConn, err := l.Accept()
		if err != nil {
			if !errors.Is(err, net.ErrClosed) {
				s.config.Logger.Error("listener failed and no longer accepts connections; restart the node",
					"error", err)
			}
			return
		}
		conn, ok := s.tracker.add(rawConn)
		if !ok {
			return // the server is closed
		}
		// This takes a slot among the handshakes in progress, without waiting. serveConn releases it.
		handshake, err := s.handshakes.admit(s.ctx, conn)
		if err != nil {
			conn.Close()
			continue
		}
		s.wg.Go(func() { s.serveConn(conn, tlsConfig, handshake) })
	}
}

// serveConn performs the TLS handshake of an incoming connection and passes the connection on to
// its protocol. If either step fails, it closes the connection.
func (s *Server) serveConn(conn *trackedConn, tlsConfig *tls.Config, handshake *pendingHandshake) {
	ctx, cancel := context.WithCancel(s.ctx)
	defer cancel()

	// The handshake has two stages, before and after the caller's ClientHello. Each stage has its own
	// timeout and its own limit on connections. When the ClientHello arrives, tlsConfig calls
	// onClientHello, which may have to wait for a slot in the second stage. The caller is not to blame
	// for that delay, so the timer is stopped meanwhile.
	timer := time.AfterFunc(s.scaleTimeout(handshakeTimeout), cancel)
	defer timer.Stop()
	conn.onClientHello = func(isAPI bool) error {
		timer.Stop()
		timeout := s.scaleTimeout(handshakeTimeout)
		if isAPI {
			timeout = apiHandshakeTimeout // longer, since a person may have to touch a hardware key
		}
		err := handshake.moveToPostHello(ctx)
		timer.Reset(timeout)
		return err
	}

	tlsConn := tls.Server(conn, tlsConfig)
	err := tlsConn.HandshakeContext(ctx)
	handshake.release()
	if err == nil {
		err = s.admitAndDispatch(conn, tlsConn)
	}
	if err != nil {
		conn.Close()
		s.config.Logger.Debug("incoming connection refused", "from", conn.RemoteAddr().String(), "error", err)
	}
}

// admitAndDispatch checks that the caller may use the negotiated protocol, applies the connection
// limits, and passes the connection to that protocol. The handshake of tlsConn, which runs on top
// of conn, must be complete.
func (s *Server) admitAndDispatch(conn *trackedConn, tlsConn *tls.Conn) error {
	state := tlsConn.ConnectionState()
	caller, _ := PeerFingerprint(state) // zero for an API caller without a certificate
	protocol := state.NegotiatedProtocol
	if err := s.admitConn(conn, tlsConn, protocol, caller); err != nil {
		return err
	}

	switch protocol {
	case protocolRaft:
		return s.raft.listener.enqueue(tlsConn)
	case protocolPeer:
		return s.peers.listener.enqueue(&peerConn{tlsConn, caller})
	case protocolQuick:
		s.peers.serveQuickCalls(tlsConn, caller)
		return nil
	case protocolGossip:
		return s.gossipListener.enqueue(&peerConn{tlsConn, caller})
	case protocolJoin:
		s.serveJoin(conn, tlsConn, caller)
		return nil
	case protocolHTTP2, protocolHTTP1, "": // a client without ALPN speaks HTTP/1.1
		return s.apiListener.enqueue(tlsConn)
	}
	return fmt.Errorf("transport: unknown protocol %q", protocol)
}

// admitConn checks that caller may use protocol, and counts the connection against the limit of its class.
func (s *Server) admitConn(conn *trackedConn, tlsConn *tls.Conn, protocol string, caller Fingerprint) error {
	class := s.classifyConn(protocol, caller)
	// Record whose connection this is, so that Disconnect can find it. setOwner also enforces the
	// limit on the connections of one member.
	withinLimit := s.tracker.setOwner(conn, caller, class)
	if !withinLimit {
		return fmt.Errorf("transport: %s from %s: too many connections", protocol, caller)
	}

	// The limiters count a client's connections by its key, and a stranger's by its host.
	switch class {
	case classMember:
		// This check must follow setOwner. If the member is being removed right now, either the
		// check sees the removal, or the Disconnect that follows the removal finds this connection.
		if !s.config.Directory.IsMember(caller) {
			return s.rejectNonMember(tlsConn, caller)
		}
		// Count this host's future handshakes separately, so that a flood from other hosts cannot block them.
		s.handshakes.memberHosts.add(hostOf(conn.RemoteAddr()))
		// The caller sends nothing until it has received this confirmation of its admission.
		return writeAdmissionByte(tlsConn, welcomeByte)
	case classClient:
		return s.tracker.acquireSlot(s.ctx, conn, s.clientConns, caller.String())
	case classStranger:
		return s.tracker.acquireSlot(s.ctx, conn, s.strangerConns, hostOf(conn.RemoteAddr()))
	}
	return nil // serveJoin applies the limits for classJoiner itself
}

// rejectNonMember returns an error that matches [ErrNotMember]. If the caller is a removed member,
// it first notifies the caller of the removal.
func (s *Server) rejectNonMember(tlsConn *tls.Conn, caller Fingerprint) error {
	if !s.config.Directory.WasMember(caller) {
		return ErrNotMember
	}
	writeErr := writeAdmissionByte(tlsConn, removedByte)
	return errors.Join(ErrNotMember, writeErr)
}

// classifyConn returns the class of an incoming connection, which determines the limit that applies
// to it. The result classMember means that the protocol requires membership, which classifyConn
// does not check.
func (s *Server) classifyConn(protocol string, caller Fingerprint) connClass {
	switch protocol {
	case protocolRaft, protocolPeer, protocolQuick, protocolGossip:
		return classMember
	case protocolJoin:
		return classJoiner
	}
	// The connection is for the API.
	if s.config.Directory.IsMember(caller) || s.config.Directory.IsClient(caller) {
		return classClient
	}
	return classStranger
}
