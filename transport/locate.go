package transport

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"slices"
	"time"
)

// A Locator is a [Directory] that can know several addresses for each member. A member's address can
// change, possibly while this node is not running, so a single stored address may be stale. If the
// Directory of a [Server] is a Locator, the server tries these addresses when it dials a member,
// except in [Peers.CallAt], which must reach one particular address.
//
// Like those of a Directory, the methods must not block.
type Locator interface {
	Directory

	// Locate returns the addresses at which the member with the key f may be found, the most likely
	// first. They are tried before the address in a [Peer], up to a total of eight addresses.
	Locate(f Fingerprint) []string

	// RecordAddr records that a dial has reached the member with the key f at addr.
	RecordAddr(f Fingerprint, addr string)
}

// candidateAddrs returns up to maxDialAddrs addresses at which to try peer, in order.
func (s *Server) candidateAddrs(peer Peer) []string {
	var addrs []string
	if locator, ok := s.config.Directory.(Locator); ok {
		addrs = slices.Clone(locator.Locate(peer.Fingerprint))
	}
	if peer.Addr != "" && !slices.Contains(addrs, peer.Addr) {
		addrs = append(addrs, peer.Addr)
	}
	return addrs[:min(len(addrs), maxDialAddrs)]
}

// A dialResult is the result of dialling one address.
type dialResult struct {
	addr string
	conn *tls.Conn
	err  error
}

// dialAnyAddr dials a member at its candidate addresses, and returns the first connection on which
// the member has proven its key and admitted this node. If all dials fail, the error wraps all of
// their errors.
//
// The dials are staggered: the next one starts as soon as a dial fails, or after dialFallbackDelay
// without a result. Earlier dials continue in the meantime.
func (s *Server) dialAnyAddr(ctx context.Context, peer Peer, protocol string) (*tls.Conn, error) {
	addrs := s.candidateAddrs(peer)
	if len(addrs) == 0 {
		return nil, fmt.Errorf("transport: dial %s: no address of this member is known", peer.Fingerprint)
	}
	ctx, cancel := context.WithTimeout(ctx, s.scaleTimeout(dialTimeout))
	defer cancel() // aborts the dials that are still running

	results := make(chan dialResult, len(addrs))
	var dialErr error
	started, finished := 0, 0
	// Each iteration starts one more dial, if an address is left, and then waits for any dial to finish.
	for finished < len(addrs) {
		if started < len(addrs) {
			addr := addrs[started]
			started++
			go func() {
				conn, err := s.dialMember(ctx, Peer{peer.Fingerprint, addr}, protocol)
				results <- dialResult{addr, conn, err}
			}()
		}
		hasMoreAddrs := started < len(addrs)
		result, ok := awaitDialResult(results, hasMoreAddrs)
		if !ok {
			continue // no result yet, so try the next address too
		}
		finished++
		if result.err != nil {
			dialErr = appendError(dialErr, result.err)
			continue
		}

		go closeLateConns(results, started-finished)
		if locator, ok := s.config.Directory.(Locator); ok {
			locator.RecordAddr(peer.Fingerprint, result.addr)
		}
		return result.conn, nil
	}
	return nil, dialErr
}

// awaitDialResult waits for the next result. If hasMoreAddrs is set, it gives up and returns false
// after dialFallbackDelay, so that the caller can start another dial.
func awaitDialResult(results <-chan dialResult, hasMoreAddrs bool) (dialResult, bool) {
	if !hasMoreAddrs {
		return <-results, true
	}
	timer := time.NewTimer(dialFallbackDelay)
	defer timer.Stop()
	select {
	case result := <-results:
		return result, true
	case <-timer.C:
		return dialResult{}, false
	}
}

// closeLateConns waits for the count dials that were still running when another one succeeded, and
// closes any connections that they return.
func closeLateConns(results <-chan dialResult, count int) {
	for range count {
		if late := <-results; late.err == nil {
			late.conn.Close()
		}
	}
}

// appendError returns an error that wraps both first, which may be nil, and second. Unlike
// [errors.Join], it keeps the message on one line.
func appendError(first, second error) error {
	if first == nil {
		return second
	}
	return fmt.Errorf("%w; %w", first, second)
}

// ProbeMemberKey finds out which member is listening at addr, and returns the fingerprint of the
// key that is presented there. If the key is not a member's, the error wraps [ErrNotMember] and a
// *[FingerprintError] whose Got field is that key.
//
// The handshake is aborted as soon as the server's certificate arrives. This node therefore does
// not reveal its own key, but the server has not proven that it holds the presented key either. To
// obtain that proof, use [Peers.CallAt] with the result.
func (s *Server) ProbeMemberKey(ctx context.Context, addr string) (Fingerprint, error) {
	ctx, cancel := context.WithTimeout(ctx, s.scaleTimeout(dialTimeout))
	defer cancel()
	stop := context.AfterFunc(s.ctx, cancel) // abort the probe if the server is closed
	defer stop()
	rawConn, err := s.config.Network.Dial(ctx, addr)
	if err != nil {
		return Fingerprint{}, fmt.Errorf("transport: dial %s: %w", addr, err)
	}
	defer rawConn.Close()

	// The usual client configuration accepts only an expected key, and here there is none. Replace its
	// check with one that records the presented key and then aborts the handshake.
	var presented Fingerprint
	tlsConfig := clientTLSConfig(s.identities.Load().current, Peer{Addr: addr}, protocolPeer)
	tlsConfig.VerifyConnection = func(state tls.ConnectionState) error {
		presented, _ = PeerFingerprint(state)
		return errProbeDone
	}
	handshakeErr := tls.Client(rawConn, tlsConfig).HandshakeContext(ctx) // never nil

	switch {
	case presented.IsZero(): // the handshake failed before a certificate arrived
		return Fingerprint{}, fmt.Errorf("transport: dial %s: %w", addr, handshakeErr)
	case !s.config.Directory.IsMember(presented):
		// The verb %.0w wraps keyErr without adding its text to the message.
		keyErr := &FingerprintError{Addr: addr, Got: presented}
		return Fingerprint{}, fmt.Errorf("transport: %s presented the key fingerprint %s: %w%.0w",
			addr, presented, ErrNotMember, keyErr)
	}
	return presented, nil
}

// errProbeDone aborts the handshake of [Server.ProbeMemberKey] once the server's key is known.
var errProbeDone = errors.New("transport: handshake stopped after reading the server's key")
