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

// The protocols of a connection, as ALPN names them. The API's are the registered names of HTTP.
const (
	protocolRaft   = "kc-raft/1"
	protocolPeer   = "kc-peer/1"
	protocolGossip = "kc-gossip/1"
	protocolJoin   = "kc-join/1"
	protocolHTTP2  = "h2"
	protocolHTTP1  = "http/1.1"
)

// serverTLSConfig returns the TLS configuration of a listener. It asks for certificates, but crypto/tls
// does not verify them: x509 would check names, dates and authorities, and none of them matters
// here. The handshake itself proves that the caller has the key.
func (s *Server) serverTLSConfig(peers, api bool) *tls.Config {
	base := tls.Config{
		MinVersion: tls.VersionTLS13,
		// A resumed session would skip the checks of a handshake.
		SessionTicketsDisabled: true,
	}
	forPeers := base.Clone()
	forPeers.GetCertificate = s.selectNodeCertificate
	forPeers.NextProtos = []string{protocolRaft, protocolPeer, protocolGossip, protocolJoin}
	forPeers.ClientAuth = tls.RequireAnyClientCert
	forPeers.VerifyConnection = s.precheckCaller
	forAPI := base.Clone()
	forAPI.NextProtos = []string{protocolHTTP2, protocolHTTP1}
	forAPI.ClientAuth = tls.RequestClientCert
	forAPI.GetCertificate = s.selectAPICertificate

	base.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		wantsPeer := slices.ContainsFunc(hello.SupportedProtos, func(p string) bool { return strings.HasPrefix(p, "kc-") })
		if err := hello.Conn.(*trackedConn).onClientHello(!wantsPeer); err != nil {
			return nil, err
		}
		switch {
		case wantsPeer && peers:
			return forPeers, nil
		case !wantsPeer && api:
			return forAPI, nil
		}
		return nil, fmt.Errorf("transport: %q is not spoken at this address", hello.SupportedProtos)
	}
	return &base
}

// precheckCaller refuses strangers during the handshake, so that an alert tells them. Callers that
// were members pass here, and admit tells them. This check is not final: the caller's signature
// is checked after it, and admit asks the Directory again once the connection is tracked.
func (s *Server) precheckCaller(state tls.ConnectionState) error {
	if state.NegotiatedProtocol == protocolJoin {
		return nil
	}
	caller, ok := PeerFingerprint(state)
	if !ok || !s.config.Directory.IsMember(caller) && !s.config.Directory.WasMember(caller) {
		return fmt.Errorf("transport: %s from %s: %w", state.NegotiatedProtocol, caller, ErrNotMember)
	}
	return nil
}

// selectNodeCertificate returns the certificate of the key that the caller expects.
func (s *Server) selectNodeCertificate(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
	return &s.identities.Load().forServerName(hello.ServerName).certificate, nil
}

// clientTLSConfig returns the TLS configuration for a dial that must end at peer.
func clientTLSConfig(identity *Identity, peer Peer, protocol string) *tls.Config {
	return &tls.Config{
		MinVersion:             tls.VersionTLS13,
		Certificates:           []tls.Certificate{identity.certificate},
		NextProtos:             []string{protocol},
		ServerName:             peer.Fingerprint.serverName(),
		SessionTicketsDisabled: true,
		// VerifyConnection replaces the usual verification: it compares the key, at every
		// handshake.
		InsecureSkipVerify: true,
		VerifyConnection: func(state tls.ConnectionState) error {
			got, _ := PeerFingerprint(state)
			if got != peer.Fingerprint || got.IsZero() {
				return &FingerprintError{Addr: peer.Addr, Want: peer.Fingerprint, Got: got}
			}
			if state.NegotiatedProtocol != protocol {
				return fmt.Errorf("transport: %s does not speak %s", peer.Addr, protocol)
			}
			return nil
		},
	}
}

// dialMember connects to a member as a member, and returns when that member has admitted this node.
// While this node's key changes, some peers know only one of its two keys, so dial tries both.
func (s *Server) dialMember(ctx context.Context, peer Peer, protocol string) (*tls.Conn, error) {
	if !s.config.Directory.IsMember(peer.Fingerprint) {
		return nil, fmt.Errorf("transport: dial %s %s: %w", peer.Addr, peer.Fingerprint, ErrNotMember)
	}
	ctx, cancel := context.WithTimeout(ctx, s.scaleTimeout(dialTimeout))
	defer cancel()
	defer context.AfterFunc(s.ctx, cancel)()
	keys := s.identities.Load()
	conn, err := s.dialMemberAs(ctx, keys.current, peer, protocol)
	if keys.alternate != nil && errors.Is(err, ErrNotAdmitted) && ctx.Err() == nil {
		conn, err = s.dialMemberAs(ctx, keys.alternate, peer, protocol)
	}
	return conn, err
}

// dialAndAwaitWelcome connects to the holder of peer's key, and returns when that peer has admitted this node. It does not
// check whether the peer is a member. The NetConn of the result is a *tracked.
func (s *Server) dialAndAwaitWelcome(ctx context.Context, identity *Identity, peer Peer, protocol string) (*tls.Conn, error) {
	raw, err := s.config.Network.Dial(ctx, peer.Addr)
	if err != nil {
		return nil, fmt.Errorf("transport: dial %s: %w", peer.Addr, err)
	}
	conn, ok := s.tracker.add(raw)
	if !ok {
		return nil, fmt.Errorf("transport: dial %s: %w", peer.Addr, ErrClosed)
	}
	secured := tls.Client(conn, clientTLSConfig(identity, peer, protocol))
	err = secured.HandshakeContext(ctx)
	if err == nil {
		err = awaitWelcome(ctx, secured)
	}
	if err != nil {
		conn.Close()
		return nil, fmt.Errorf("transport: dial %s: %w", peer.Addr, err)
	}
	return secured, nil
}

func (s *Server) dialMemberAs(ctx context.Context, identity *Identity, peer Peer, protocol string) (*tls.Conn, error) {
	secured, err := s.dialAndAwaitWelcome(ctx, identity, peer, protocol)
	if err != nil {
		return nil, err
	}
	conn := secured.NetConn().(*trackedConn)
	if !s.tracker.setOwner(conn, peer.Fingerprint, classMember) {
		conn.Close()
		return nil, fmt.Errorf("transport: dial %s: too many connections to this peer", peer.Addr)
	}
	// Asked again after own: Cut may have run before this connection was tracked.
	if !s.config.Directory.IsMember(peer.Fingerprint) {
		conn.Close()
		return nil, fmt.Errorf("transport: dial %s %s: %w", peer.Addr, peer.Fingerprint, ErrNotMember)
	}
	s.handshakes.memberHosts.add(hostOf(conn.RemoteAddr()))
	return secured, nil
}

// peerConn hides the TLS of a member's connection. So net/http treats it as a plain stream, and
// does not choose the protocol by ALPN.
type peerConn struct {
	net.Conn
	peer Fingerprint
}
