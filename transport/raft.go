package transport

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"syscall"
	"time"

	"github.com/hashicorp/raft"
)

// A RaftLayer is a [raft.StreamLayer] that carries the traffic of hashicorp/raft over the port of a
// [Server]. Each stream is a TLS connection with an authenticated member.
//
// It also helps a follower to notice that the leader's process has exited, without waiting for a
// heartbeat timeout: see [RaftLayer.Disconnects] and [RaftLayer.IsConnRefused].
type RaftLayer struct {
	server      *Server
	listener    *queueListener // incoming streams that the server has admitted
	disconnects chan Fingerprint
	ctx         context.Context // cancelled when the layer or the server is closed
	cancel      context.CancelFunc
}

func newRaftLayer(s *Server) *RaftLayer {
	l := &RaftLayer{
		server:      s,
		listener:    newQueueListener(advertiseAddr(s.advertise)),
		disconnects: make(chan Fingerprint, maxQueuedDisconnects),
	}
	l.ctx, l.cancel = context.WithCancel(s.ctx)
	return l
}

// maxQueuedDisconnects is the capacity of the channel that [RaftLayer.Disconnects] returns. It can
// be small because each member has only a few streams.
const maxQueuedDisconnects = 64

var _ raft.StreamLayer = (*RaftLayer)(nil)

// Accept waits for the next stream that a member opens to this node.
func (l *RaftLayer) Accept() (net.Conn, error) {
	conn, err := l.listener.Accept()
	if err != nil {
		return nil, err
	}
	var member Fingerprint
	if tlsConn, ok := conn.(*tls.Conn); ok {
		member, _ = PeerFingerprint(tlsConn.ConnectionState())
	}
	return &inboundRaftConn{conn, l, member}, nil
}

// Disconnects returns a channel that receives a member's fingerprint when a read finds that the
// member has closed or reset an incoming stream. If a process exits, its kernel closes its streams
// immediately, so this is an early sign of a failure. Values are dropped while the channel is full.
func (l *RaftLayer) Disconnects() <-chan Fingerprint { return l.disconnects }

// MemberAt returns the fingerprint of the member that the [Directory] lists at addr, or false if
// there is none.
func (l *RaftLayer) MemberAt(addr raft.ServerAddress) (Fingerprint, bool) {
	return l.server.config.Directory.MemberAt(string(addr))
}

// IsConnRefused dials addr and reports whether the connection was refused, which suggests that no
// process is listening there. It returns false for any other outcome, including a timeout. A
// refusal is not authenticated: anybody who can send packets from that address can forge one.
func (l *RaftLayer) IsConnRefused(ctx context.Context, addr raft.ServerAddress) bool {
	conn, err := l.server.config.Network.Dial(ctx, string(addr))
	if err != nil {
		return errors.Is(err, syscall.ECONNREFUSED)
	}
	conn.Close()
	return false
}

// An inboundRaftConn is a stream that a member has opened to this node. It reports on
// [RaftLayer.Disconnects] when the member closes the stream.
type inboundRaftConn struct {
	net.Conn
	layer  *RaftLayer
	member Fingerprint
}

func (c *inboundRaftConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) || errors.Is(err, syscall.ECONNRESET) {
		select {
		case c.layer.disconnects <- c.member:
		default: // the channel is full
		}
	}
	return n, err
}

// Close stops Accept and closes all outgoing streams. It does not close the [Server].
//
// Raft's own transport does not close a stream on which it is waiting for a response, and Raft
// cannot shut down until that wait is over. If the streams stayed open, an unresponsive member would
// delay the shutdown.
func (l *RaftLayer) Close() error {
	l.cancel()
	return l.listener.Close()
}

// Addr returns the address at which other members reach this node.
func (l *RaftLayer) Addr() net.Addr { return advertiseAddr(l.server.advertise) }

// Dial opens a stream to the member that the [Directory] lists at addr. If there is none, it fails
// without dialling. The remote node must hold that member's key. Even the key of another member is
// rejected, because Raft would attribute the responses to the wrong member.
func (l *RaftLayer) Dial(addr raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	fingerprint, ok := l.MemberAt(addr)
	if !ok {
		return nil, fmt.Errorf("transport: raft: no member has the address %s: %w", addr, ErrNotMember)
	}
	return l.DialMember(Peer{Fingerprint: fingerprint, Addr: string(addr)}, timeout)
}

// DialMember is like [RaftLayer.Dial] for callers that already know the member's fingerprint.
// peer.Addr may be empty if the Directory is a [Locator], which supplies addresses itself. A
// positive timeout limits the dial further than the server's own dial timeout does.
func (l *RaftLayer) DialMember(peer Peer, timeout time.Duration) (net.Conn, error) {
	ctx := l.ctx
	if timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, timeout)
		defer cancel()
	}
	conn, err := l.server.dialAnyAddr(ctx, peer, protocolRaft)
	if err != nil {
		return nil, err
	}

	// When the layer is closed, close the connection below TLS. Closing the TLS connection would
	// first write an alert, which can block if the member is not reading.
	rawConn := conn.NetConn()
	stopAutoClose := context.AfterFunc(l.ctx, func() { rawConn.Close() })
	return &outboundRaftConn{conn, stopAutoClose}, nil
}

// An outboundRaftConn is a stream that this node has opened to a member. It is closed automatically
// when the [RaftLayer] is closed.
type outboundRaftConn struct {
	net.Conn
	stopAutoClose func() bool // cancels the automatic close
}

func (c *outboundRaftConn) Close() error {
	c.stopAutoClose()
	return c.Conn.Close()
}
