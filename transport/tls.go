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

// serverTLS returns the TLS configuration of a listener. It asks for certificates, but crypto/tls
// does not verify them: x509 would check names, dates and authorities, and none of them matters
// here. The handshake itself proves that the caller has the key.
func (s *Server) serverTLS(peers, api bool) *tls.Config {
	base := tls.Config{
		MinVersion: tls.VersionTLS13,
		// A resumed session would skip the checks of a handshake.
		SessionTicketsDisabled: true,
	}
	forPeers := base.Clone()
	forPeers.GetCertificate = s.peerCertificate
	forPeers.NextProtos = []string{protocolRaft, protocolPeer, protocolGossip, protocolJoin}
	forPeers.ClientAuth = tls.RequireAnyClientCert
	forPeers.VerifyConnection = s.verifyCaller
	forAPI := base.Clone()
	forAPI.NextProtos = []string{protocolHTTP2, protocolHTTP1}
	forAPI.ClientAuth = tls.RequestClientCert
	forAPI.GetCertificate = s.apiCertificate

	base.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		wantsPeer := slices.ContainsFunc(hello.SupportedProtos, func(p string) bool { return strings.HasPrefix(p, "kc-") })
		if err := hello.Conn.(*tracked).begun(!wantsPeer); err != nil {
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

// verifyCaller refuses strangers during the handshake, so that an alert tells them. Callers that
// were members pass here, and admit tells them. This check is not final: the caller's signature
// is checked after it, and admit asks the Directory again once the connection is tracked.
func (s *Server) verifyCaller(state tls.ConnectionState) error {
	if state.NegotiatedProtocol == protocolJoin {
		return nil
	}
	caller, ok := PeerFingerprint(state)
	if !ok || !s.config.Directory.IsMember(caller) && !s.config.Directory.WasMember(caller) {
		return fmt.Errorf("transport: %s from %s: %w", state.NegotiatedProtocol, caller, ErrNotMember)
	}
	return nil
}

// peerCertificate returns the certificate of the key that the caller expects.
func (s *Server) peerCertificate(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
	return &s.keys.Load().called(hello.ServerName).certificate, nil
}

// clientTLS returns the TLS configuration for a dial that must end at peer.
func clientTLS(identity *Identity, peer Peer, protocol string) *tls.Config {
	return &tls.Config{
		MinVersion:             tls.VersionTLS13,
		Certificates:           []tls.Certificate{identity.certificate},
		NextProtos:             []string{protocol},
		ServerName:             peer.Fingerprint.name(),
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

// dial connects to a member as a member, and returns when that member has admitted this node.
// While this node's key changes, some peers know only one of its two keys, so dial tries both.
func (s *Server) dial(ctx context.Context, peer Peer, protocol string) (*tls.Conn, error) {
	if !s.config.Directory.IsMember(peer.Fingerprint) {
		return nil, fmt.Errorf("transport: dial %s %s: %w", peer.Addr, peer.Fingerprint, ErrNotMember)
	}
	ctx, cancel := context.WithTimeout(ctx, s.stretch(dialTimeout))
	defer cancel()
	defer context.AfterFunc(s.ctx, cancel)()
	keys := s.keys.Load()
	conn, err := s.dialAs(ctx, keys.current, peer, protocol)
	if keys.other != nil && errors.Is(err, ErrNotAdmitted) && ctx.Err() == nil {
		conn, err = s.dialAs(ctx, keys.other, peer, protocol)
	}
	return conn, err
}

// dialAdmitted connects to the holder of peer's key, and returns when that peer has admitted this node. It does not
// check whether the peer is a member. The NetConn of the result is a *tracked.
func (s *Server) dialAdmitted(ctx context.Context, identity *Identity, peer Peer, protocol string) (*tls.Conn, error) {
	raw, err := s.config.Network.Dial(ctx, peer.Addr)
	if err != nil {
		return nil, fmt.Errorf("transport: dial %s: %w", peer.Addr, err)
	}
	conn, ok := s.tracker.add(raw)
	if !ok {
		return nil, fmt.Errorf("transport: dial %s: %w", peer.Addr, ErrClosed)
	}
	secured := tls.Client(conn, clientTLS(identity, peer, protocol))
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

func (s *Server) dialAs(ctx context.Context, identity *Identity, peer Peer, protocol string) (*tls.Conn, error) {
	secured, err := s.dialAdmitted(ctx, identity, peer, protocol)
	if err != nil {
		return nil, err
	}
	conn := secured.NetConn().(*tracked)
	if !s.tracker.own(conn, peer.Fingerprint, member) {
		conn.Close()
		return nil, fmt.Errorf("transport: dial %s: too many connections to this peer", peer.Addr)
	}
	// Asked again after own: Cut may have run before this connection was tracked.
	if !s.config.Directory.IsMember(peer.Fingerprint) {
		conn.Close()
		return nil, fmt.Errorf("transport: dial %s %s: %w", peer.Addr, peer.Fingerprint, ErrNotMember)
	}
	s.budget.hosts.add(hostOf(conn.RemoteAddr()))
	return secured, nil
}

// peerConn hides the TLS of a member's connection. So net/http treats it as a plain stream, and
// does not choose the protocol by ALPN.
type peerConn struct {
	net.Conn
	peer Fingerprint
}
