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

// RaftLayer is a raft.StreamLayer over the server's port.
type RaftLayer struct {
	server      *Server
	listener    *queueListener
	disconnects chan Fingerprint
	ctx         context.Context // ends with Close
	cancel      context.CancelFunc
}

func newRaftLayer(s *Server) *RaftLayer {
	l := &RaftLayer{server: s, listener: newQueueListener(advertiseAddr(s.advertise)), disconnects: make(chan Fingerprint, maxQueuedDisconnects)}
	l.ctx, l.cancel = context.WithCancel(s.ctx)
	return l
}

// maxQueuedDisconnects is how many entries of Ended may wait to be read. A member has few streams.
const maxQueuedDisconnects = 64

var _ raft.StreamLayer = (*RaftLayer)(nil)

// Accept returns the next Raft stream of a member.
func (l *RaftLayer) Accept() (net.Conn, error) {
	conn, err := l.listener.Accept()
	if err != nil {
		return nil, err // compared by Raft
	}
	var member Fingerprint
	if secured, ok := conn.(*tls.Conn); ok {
		member, _ = PeerFingerprint(secured.ConnectionState())
	}
	return &inboundRaftConn{conn, l, member}, nil
}

// Disconnects returns a channel with the member of each accepted stream that its other side has ended.
// If a process dies, its kernel ends them at once. Entries are lost if nobody reads the channel.
func (l *RaftLayer) Disconnects() <-chan Fingerprint { return l.disconnects }

// MemberAt returns the member that has this address, according to the Directory.
func (l *RaftLayer) MemberAt(addr raft.ServerAddress) (Fingerprint, bool) {
	return l.server.config.Directory.MemberAt(string(addr))
}

// IsConnRefused reports whether the host at addr says that nobody listens there. This is no proof:
// anybody who can answer for that address can say so. No answer is not a refusal.
func (l *RaftLayer) IsConnRefused(ctx context.Context, addr raft.ServerAddress) bool {
	conn, err := l.server.config.Network.Dial(ctx, string(addr))
	if err != nil {
		return errors.Is(err, syscall.ECONNREFUSED)
	}
	conn.Close()
	return false
}

// inboundRaftConn is a stream that a member opened.
type inboundRaftConn struct {
	net.Conn
	layer  *RaftLayer
	member Fingerprint
}

func (s *inboundRaftConn) Read(p []byte) (int, error) {
	n, err := s.Conn.Read(p)
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) || errors.Is(err, syscall.ECONNRESET) {
		select {
		case s.layer.disconnects <- s.member:
		default: // nobody reads the channel
		}
	}
	return n, err
}

// Close stops Accept and cuts every stream that Dial has opened. The server goes on. This is
// necessary because Raft's own transport closes no stream that waits for an answer, and Raft does
// not end before it has that answer.
func (l *RaftLayer) Close() error {
	l.cancel()
	return l.listener.Close()
}

// Addr returns the advertised address.
func (l *RaftLayer) Addr() net.Addr { return advertiseAddr(l.server.advertise) }

// Dial opens a stream to the member whose address is addr. The Directory says which key that
// member has. An address that it does not know is not dialled. Another member's key at this
// address is refused like a stranger's, since Raft would take its answers for those of the first
// member.
func (l *RaftLayer) Dial(addr raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	fingerprint, ok := l.MemberAt(addr)
	if !ok {
		return nil, fmt.Errorf("transport: raft: no member has the address %s: %w", addr, ErrNotMember)
	}
	return l.DialMember(Peer{Fingerprint: fingerprint, Addr: string(addr)}, timeout)
}

// DialMember opens a stream to a member. It is for callers that know the member's key by other
// means than the address that Raft has. The peer's Addr may be empty if the Directory is a
// [Locator].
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
	below := conn.NetConn() // closing the TLS connection would first tell the other side, which may not read
	return &outboundRaftConn{conn, context.AfterFunc(l.ctx, func() { below.Close() })}, nil
}

// outboundRaftConn is a stream to a member, which ends with the layer.
type outboundRaftConn struct {
	net.Conn
	stopAutoClose func() bool
}

func (s *outboundRaftConn) Close() error {
	s.stopAutoClose()
	return s.Conn.Close()
}
