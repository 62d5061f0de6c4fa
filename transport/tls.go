package transport

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
)

// This file sets up TLS for both ends of a connection. Nodes use self-signed certificates and are
// identified by the fingerprints of their public keys. X.509 verification is therefore disabled:
// names, dates and issuers do not matter. The handshake proves that the other side holds the key in
// its certificate, and the code here compares that key with the Directory or the expected peer.

// The ALPN names of the protocols. Those with the prefix "kc-" are used between nodes, and the
// standard HTTP names select the API.
const (
	protocolRaft   = "kc-raft/1"
	protocolPeer   = "kc-peer/1"
	protocolQuick  = "kc-quick/1"
	protocolGossip = "kc-gossip/1"
	protocolJoin   = "kc-join/1"
	protocolHTTP2  = "h2"
	protocolHTTP1  = "http/1.1"
)

// serverTLSConfig returns the TLS configuration for a listener that serves other nodes, the API, or
// both. Nodes must present a certificate, whereas it is optional for API clients, so the settings
// are chosen for each connection from the protocols that its ClientHello offers.
//
// The configuration must be used on a *trackedConn whose onClientHello hook is set, as it is by
// [Server.serveConn]. The hook applies the limit on handshakes in progress.
func (s *Server) serverTLSConfig(servesPeers, servesAPI bool) *tls.Config {
	base := tls.Config{
		MinVersion: tls.VersionTLS13,
		// In a resumed session, the caller would not prove again that it holds its key.
		SessionTicketsDisabled: true,
	}

	peerConfig := base.Clone()
	peerConfig.GetCertificate = s.selectNodeCertificate
	peerConfig.NextProtos = []string{protocolRaft, protocolPeer, protocolQuick, protocolGossip, protocolJoin}
	peerConfig.ClientAuth = tls.RequireAnyClientCert
	peerConfig.VerifyConnection = s.precheckCaller

	apiConfig := base.Clone()
	apiConfig.NextProtos = []string{protocolHTTP2, protocolHTTP1}
	apiConfig.ClientAuth = tls.RequestClientCert
	apiConfig.GetCertificate = s.selectAPICertificate

	base.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		isPeer := slices.ContainsFunc(hello.SupportedProtos, func(p string) bool { return strings.HasPrefix(p, "kc-") })
		isAPI := !isPeer
		// The hook blocks while too many handshakes are in progress.
		if err := hello.Conn.(*trackedConn).onClientHello(isAPI); err != nil {
			return nil, err
		}
		switch {
		case isPeer && servesPeers:
			return peerConfig, nil
		case isAPI && servesAPI:
			return apiConfig, nil
		}
		return nil, fmt.Errorf("transport: the requested protocols %q are not served at this address",
			hello.SupportedProtos)
	}
	return &base
}

// precheckCaller rejects an unknown key during the handshake, so that the caller receives a TLS
// alert. Anybody may request a join. A removed member also passes, so that
// [Server.admitAndDispatch] can notify it of its removal.
//
// Passing this check does not admit the caller. crypto/tls verifies the caller's signature only
// afterwards, and admitAndDispatch then consults the Directory again.
func (s *Server) precheckCaller(state tls.ConnectionState) error {
	if state.NegotiatedProtocol == protocolJoin {
		return nil
	}
	caller, ok := PeerFingerprint(state)
	isKnown := ok && (s.config.Directory.IsMember(caller) || s.config.Directory.WasMember(caller))
	if !isKnown {
		return fmt.Errorf("transport: %s from %s: %w", state.NegotiatedProtocol, caller, ErrNotMember)
	}
	return nil
}

// selectNodeCertificate returns the certificate to present to another node. This node has two keys
// while its key is being rotated, and the caller selects one through the TLS server name.
func (s *Server) selectNodeCertificate(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
	return &s.identities.Load().forServerName(hello.ServerName).certificate, nil
}

// clientTLSConfig returns the TLS configuration for dialling peer as identity. The handshake fails
// unless the server presents peer's key and agrees to the protocol.
func clientTLSConfig(identity *Identity, peer Peer, protocol string) *tls.Config {
	return &tls.Config{
		MinVersion:             tls.VersionTLS13,
		Certificates:           []tls.Certificate{identity.certificate},
		NextProtos:             []string{protocol},
		ServerName:             peer.Fingerprint.serverName(),
		SessionTicketsDisabled: true,
		// The comparison of fingerprints in VerifyConnection replaces X.509 verification.
		InsecureSkipVerify: true,
		VerifyConnection: func(state tls.ConnectionState) error {
			got, _ := PeerFingerprint(state) // zero if the server presented no certificate
			if got != peer.Fingerprint || got.IsZero() {
				return &FingerprintError{Addr: peer.Addr, Want: peer.Fingerprint, Got: got}
			}
			if state.NegotiatedProtocol != protocol {
				return fmt.Errorf("transport: %s does not support the protocol %s", peer.Addr, protocol)
			}
			return nil
		},
	}
}

// dialMember connects to a current member at peer.Addr, and returns once that member has admitted
// this node.
//
// The work is done in three layers. dialWithEitherKey chooses which of this node's keys to present.
// It calls dialMemberAs, which registers the connection that dialAndAwaitWelcome opens.
func (s *Server) dialMember(ctx context.Context, peer Peer, protocol string) (*tls.Conn, error) {
	if !s.config.Directory.IsMember(peer.Fingerprint) {
		return nil, fmt.Errorf("transport: dial %s %s: %w", peer.Addr, peer.Fingerprint, ErrNotMember)
	}
	return s.dialWithEitherKey(ctx, peer, protocol, s.dialMemberAs)
}

// dialWithEitherKey calls dial with this node's current key, subject to the dial timeout. While the
// key is being rotated, peer may know only one of the two keys, so a rejected dial is retried with
// the alternate key.
func (s *Server) dialWithEitherKey(
	ctx context.Context, peer Peer, protocol string,
	dial func(context.Context, *Identity, Peer, string) (*tls.Conn, error),
) (*tls.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, s.scaleTimeout(dialTimeout))
	defer cancel()
	stop := context.AfterFunc(s.ctx, cancel) // abort the dial if the server is closed
	defer stop()

	identities := s.identities.Load()
	conn, err := dial(ctx, identities.current, peer, protocol)
	if identities.alternate != nil && errors.Is(err, ErrNotAdmitted) && ctx.Err() == nil {
		conn, err = dial(ctx, identities.alternate, peer, protocol)
	}
	return conn, err
}

// dialAndAwaitWelcome connects to peer as identity, and waits for the byte with which peer admits
// this node (see [welcomeByte]). It verifies peer's key, but does not check that peer is a member.
//
// The result's NetConn is a *trackedConn, which [Server.Close] closes. It is not registered under
// peer's key (its owner), so [Server.Disconnect] does not affect it.
func (s *Server) dialAndAwaitWelcome(
	ctx context.Context, identity *Identity, peer Peer, protocol string,
) (*tls.Conn, error) {
	rawConn, err := s.config.Network.Dial(ctx, peer.Addr)
	if err != nil {
		return nil, fmt.Errorf("transport: dial %s: %w", peer.Addr, err)
	}
	conn, ok := s.tracker.add(rawConn)
	if !ok {
		return nil, fmt.Errorf("transport: dial %s: %w", peer.Addr, ErrClosed)
	}

	tlsConn := tls.Client(conn, clientTLSConfig(identity, peer, protocol))
	err = tlsConn.HandshakeContext(ctx)
	if err == nil {
		err = awaitWelcome(ctx, tlsConn)
	}
	if err != nil {
		conn.Close()
		return nil, fmt.Errorf("transport: dial %s: %w", peer.Addr, err)
	}
	return tlsConn, nil
}

// dialMemberAs connects to a member as identity, and registers the connection as that member's, so
// that [Server.Disconnect] can close it.
func (s *Server) dialMemberAs(ctx context.Context, identity *Identity, peer Peer, protocol string) (*tls.Conn, error) {
	tlsConn, err := s.dialAndAwaitWelcome(ctx, identity, peer, protocol)
	if err != nil {
		return nil, err
	}
	conn := tlsConn.NetConn().(*trackedConn)
	withinLimit := s.tracker.setOwner(conn, peer.Fingerprint, classMember)
	if !withinLimit {
		conn.Close()
		return nil, fmt.Errorf("transport: dial %s: too many connections to this peer", peer.Addr)
	}

	// The member may have been removed during the dial. A Disconnect that ran before setOwner has
	// missed this connection, so check the membership again.
	if !s.config.Directory.IsMember(peer.Fingerprint) {
		conn.Close()
		return nil, fmt.Errorf("transport: dial %s %s: %w", peer.Addr, peer.Fingerprint, ErrNotMember)
	}
	// Count this host's incoming handshakes separately, so that a flood from other hosts cannot block them.
	s.handshakes.memberHosts.add(hostOf(conn.RemoteAddr()))
	return tlsConn, nil
}

// A peerConn is a TLS connection with another node, together with that node's verified fingerprint.
// It also hides the *tls.Conn from net/http. Given a *tls.Conn, net/http would choose the protocol
// from the ALPN name, which is not an HTTP name here, instead of treating the connection as a plain stream.
type peerConn struct {
	net.Conn
	peer Fingerprint
}
