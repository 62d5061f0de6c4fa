package transport

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"slices"
	"time"
)

// Locator is a [Directory] that knows several addresses of a member: members move, and
// may have moved while this node did not run. Both methods answer from memory.
type Locator interface {
	Directory
	// Locate returns where to look for f, the likeliest address first. The address of a
	// [Peer] is tried after these.
	Locate(f Fingerprint) []string
	// RecordAddr notes that f has answered at addr.
	RecordAddr(f Fingerprint, addr string)
}

// candidateAddrs returns the addresses at which a member is tried.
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

// dialResult is the outcome of a dial to one address.
type dialResult struct {
	addr string
	conn *tls.Conn
	err  error
}

// dialAnyAddr dials a member at its known addresses, one after the other. The next dial begins when one
// has failed, or has not answered for dialFallbackDelay. reach returns the first connection on which
// the member's key answers.
func (s *Server) dialAnyAddr(ctx context.Context, peer Peer, protocol string) (*tls.Conn, error) {
	addrs := s.candidateAddrs(peer)
	if len(addrs) == 0 {
		return nil, fmt.Errorf("transport: dial %s: no address of this member is known", peer.Fingerprint)
	}
	ctx, cancel := context.WithTimeout(ctx, s.scaleTimeout(dialTimeout))
	defer cancel()
	outcomes := make(chan dialResult, len(addrs))
	var failed error
	for begun, ended := 0, 0; ended < len(addrs); {
		if begun < len(addrs) {
			addr := addrs[begun]
			begun++
			go func() {
				conn, err := s.dialMember(ctx, Peer{peer.Fingerprint, addr}, protocol)
				outcomes <- dialResult{addr, conn, err}
			}()
		}
		outcome, ok := awaitDialResult(outcomes, begun < len(addrs))
		if !ok {
			continue
		}
		ended++
		if outcome.err == nil {
			go closeLateConns(outcomes, begun-ended)
			if locator, ok := s.config.Directory.(Locator); ok {
				locator.RecordAddr(peer.Fingerprint, outcome.addr)
			}
			return outcome.conn, nil
		}
		failed = appendError(failed, outcome.err)
	}
	return nil, failed
}

// awaitDialResult returns the next outcome, or false if another address should be tried first.
func awaitDialResult(outcomes <-chan dialResult, another bool) (dialResult, bool) {
	if !another {
		return <-outcomes, true
	}
	timer := time.NewTimer(dialFallbackDelay)
	defer timer.Stop()
	select {
	case outcome := <-outcomes:
		return outcome, true
	case <-timer.C:
		return dialResult{}, false
	}
}

// closeLateConns closes the connections that came after the one that was taken.
func closeLateConns(outcomes <-chan dialResult, count int) {
	for range count {
		if late := <-outcomes; late.err == nil {
			late.conn.Close()
		}
	}
}

// appendError joins two errors on one line, so that callers find what they look for in either.
func appendError(first, second error) error {
	if first == nil {
		return second
	}
	return fmt.Errorf("%w; %w", first, second)
}

// ProbeMemberKey returns the member's key that is shown at addr. It is for an address of which it is
// not known whose it is. Any other key is an error that is [ErrNotMember], and has that key in a
// [FingerprintError]. The other side is told nothing, and has not proven yet that it has the key: a
// call there to that key proves it.
func (s *Server) ProbeMemberKey(ctx context.Context, addr string) (Fingerprint, error) {
	ctx, cancel := context.WithTimeout(ctx, s.scaleTimeout(dialTimeout))
	defer cancel()
	defer context.AfterFunc(s.ctx, cancel)()
	raw, err := s.config.Network.Dial(ctx, addr)
	if err != nil {
		return Fingerprint{}, fmt.Errorf("transport: dial %s: %w", addr, err)
	}
	defer raw.Close()
	var shown Fingerprint
	settings := clientTLSConfig(s.identities.Load().current, Peer{Addr: addr}, protocolPeer)
	settings.VerifyConnection = func(state tls.ConnectionState) error {
		shown, _ = PeerFingerprint(state)
		return errProbeDone
	}
	err = tls.Client(raw, settings).HandshakeContext(ctx)
	switch {
	case shown.IsZero():
		return Fingerprint{}, fmt.Errorf("transport: dial %s: %w", addr, err)
	case !s.config.Directory.IsMember(shown):
		key := &FingerprintError{Addr: addr, Got: shown} // wrapped without its text
		return Fingerprint{}, fmt.Errorf("transport: %s answers at %s: %w%.0w", shown, addr, ErrNotMember, key)
	}
	return shown, nil
}

// errProbeDone ends a handshake that was made to see the other side's key.
var errProbeDone = errors.New("transport: the key was seen")
