package transport

import (
	"bytes"
	"context"
	"crypto/tls"
	"sync"
	"time"
)

// This file implements quick calls: peer RPC without HTTP/2, for small requests whose latency matters. net/http
// passes each request and response through several goroutines and writes. In a quick call, each side performs one
// write and one read, on a connection that carries one call at a time. See transport/DESIGN.md for the format.

// The first byte of a response, which is followed by the handler's result or by an encoded [RemoteError].
const (
	quickSucceeded = 0
	quickFailed    = 1
)

// A quickConn is this node's connection for quick calls to one member.
type quickConn struct {
	mu       sync.Mutex // held during a call or a dial; other calls do not wait for it
	conn     *tls.Conn  // nil if no connection is open
	nextDial time.Time  // no dial starts before this time
}

// CallQuick is like [Peers.Call], but has a lower latency. It is meant for methods that respond promptly. The
// method must be idempotent, because its handler may run twice.
//
// CallQuick falls back to Call if the connection for quick calls is in use or is not open, or if the member does not
// respond on it within half a second.
func (p *Peers) CallQuick(ctx context.Context, peer Peer, method string, body []byte) ([]byte, error) {
	if validateCall(method, body) != nil || !p.server.config.Directory.IsMember(peer.Fingerprint) {
		return p.Call(ctx, peer, method, body) // reports the error
	}
	response := p.tryQuickCall(ctx, peer, append([]byte(method+"\x00"), body...))
	switch {
	case len(response) == 0:
		return p.Call(ctx, peer, method, body)
	case response[0] == quickSucceeded:
		return response[1:], nil
	}
	remoteErr, err := decodeError(response[1:])
	if err != nil {
		return nil, err
	}
	return nil, remoteErr
}

// tryQuickCall sends an encoded request and returns the encoded response, or nil if it obtains none. If no
// connection is open, it starts a dial in the background, so that no call waits for a dial that may fail.
func (p *Peers) tryQuickCall(ctx context.Context, peer Peer, request []byte) []byte {
	value, _ := p.quickConns.LoadOrStore(peer.Fingerprint, &quickConn{})
	c := value.(*quickConn)
	if !c.mu.TryLock() {
		return nil
	}
	if c.conn == nil && time.Now().After(c.nextDial) {
		go func() {
			defer c.mu.Unlock()
			c.conn, _ = p.server.dialAnyAddr(p.server.ctx, peer, protocolQuick) // Call reports an unreachable member
			c.nextDial = time.Now().Add(quickRedialDelay)
		}()
		return nil
	}
	defer c.mu.Unlock()
	if c.conn == nil {
		return nil
	}
	response, err := exchangeFrames(ctx, c.conn, request, p.server.scaleTimeout(quickCallTimeout))
	if err != nil {
		// The response may still arrive, and the next call would mistake it for its own.
		c.conn.NetConn().Close()
		c.conn = nil
	}
	return response
}

// exchangeFrames sends request and reads one response. After an error, conn must not be used again.
func exchangeFrames(ctx context.Context, conn *tls.Conn, request []byte, timeout time.Duration) ([]byte, error) {
	// Closing the underlying connection interrupts the call when ctx is done.
	stopAutoClose := context.AfterFunc(ctx, func() { conn.NetConn().Close() })
	defer stopAutoClose()
	conn.SetDeadline(time.Now().Add(timeout))
	if err := writeFrame(conn, request); err != nil {
		return nil, err
	}
	return readFrame(conn, maxQuickFrameSize)
}

// serveQuickCalls serves the requests of the member from, one at a time, until conn fails or is closed.
func (p *Peers) serveQuickCalls(conn *tls.Conn, from Fingerprint) {
	defer conn.NetConn().Close()
	// As in net/http, a handler's panic only closes the connection, so that no member's request can crash this node.
	defer func() {
		if value := recover(); value != nil {
			p.server.config.Logger.Error("panic in the handler of a peer request", "peer", from.String(), "panic", value)
		}
	}()
	for {
		request, err := readFrame(conn, maxQuickFrameSize)
		if err != nil {
			return
		}
		status := byte(quickSucceeded)
		result, err := p.dispatchQuick(from, request)
		if err != nil {
			status = quickFailed
			result, _ = encodeError(toRemoteError(err)) // the status alone still reports a failure
		}
		if err := writeFrame(conn, append([]byte{status}, result...)); err != nil {
			return
		}
	}
}

// dispatchQuick returns the result of the handler for an encoded request.
func (p *Peers) dispatchQuick(from Fingerprint, request []byte) ([]byte, error) {
	method, body, _ := bytes.Cut(request, []byte{0})
	handler, err := p.acquireHandler(from, string(method))
	if err != nil {
		return nil, err
	}
	defer p.activeHandlers.Done()
	// Nothing reads the connection meanwhile, so only the timeout shows that the caller has given up.
	ctx, cancel := context.WithTimeout(p.server.ctx, 2*p.server.scaleTimeout(quickCallTimeout))
	defer cancel()
	return handler(ctx, from, body)
}
