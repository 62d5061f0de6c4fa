package transport

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"net"
	"strconv"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"
)

// A gossipTransport implements [memberlist.Transport], the network layer of the gossip library, on
// top of the authenticated TLS connections of a [Server].
//
// memberlist expects UDP packets and TCP streams. The first byte that the caller sends on a
// connection selects which of the two the connection carries. All packets to one peer share a
// connection, which a [gossipSender] maintains, whereas each stream has its own. Incoming data is
// validated before memberlist sees it, because memberlist trusts some of the lengths in a message.
//
// Peers are looked up by name. The addresses that memberlist uses are only placeholders (see
// [placeholderAddr]).
type gossipTransport struct {
	server *Server
	config GossipConfig
	ctx    context.Context // cancelled by Shutdown
	cancel context.CancelFunc

	packets chan *memberlist.Packet // incoming packets, which memberlist receives through PacketCh
	streams chan net.Conn           // incoming streams, which memberlist receives through StreamCh
	wg      sync.WaitGroup

	mu      sync.Mutex
	closed  bool                     // set by Shutdown; no more senders may be started
	senders map[string]*gossipSender // by peer name
}

var _ memberlist.NodeAwareTransport = (*gossipTransport)(nil)

// newGossipTransport returns a transport that is already accepting the gossip connections of s.
func newGossipTransport(ctx context.Context, s *Server, config GossipConfig) *gossipTransport {
	t := &gossipTransport{
		server:  s,
		config:  config,
		packets: make(chan *memberlist.Packet),
		streams: make(chan net.Conn),
		senders: map[string]*gossipSender{},
	}
	t.ctx, t.cancel = context.WithCancel(ctx)
	t.wg.Go(t.acceptLoop)
	return t
}

// A placeholderAddr is the IPv6 address that represents a node within memberlist. It is derived
// from the node's name, and is never dialled.
//
// memberlist requires an IP address for each node, and treats a new address for a live node as a
// conflict between two nodes. The members' real addresses are unsuitable, because they may be DNS
// names and may change.
type placeholderAddr [16]byte

// placeholderPort is the port of every placeholder address.
const placeholderPort = 7400

// placeholderFor returns the placeholder address of the named node. All members must derive the
// same address, so the derivation is part of the wire format.
func placeholderFor(name string) placeholderAddr {
	digest := sha256.Sum256([]byte("keycustodian gossip address v1\x00" + name))
	// fd00::/8 is a private range (RFC 4193). For a public address, memberlist would log a warning
	// that its own encryption is disabled.
	addr := placeholderAddr{0xfd}
	copy(addr[1:], digest[:])
	return addr
}

func (a placeholderAddr) ip() net.IP { return net.IP(a[:]) }

func (a placeholderAddr) hostPort() string {
	return net.JoinHostPort(a.ip().String(), strconv.Itoa(placeholderPort))
}

// FinalAdvertiseAddr returns this node's placeholder address and port.
func (t *gossipTransport) FinalAdvertiseAddr(string, int) (net.IP, int, error) {
	return placeholderFor(t.config.Name).ip(), placeholderPort, nil
}

// WriteTo always fails, because a peer cannot be found by its placeholder address. memberlist calls
// WriteToAddress instead, which also receives the peer's name.
func (t *gossipTransport) WriteTo(_ []byte, addr string) (time.Time, error) {
	return time.Time{}, fmt.Errorf("transport: gossip: internal error: cannot send to %s without a node name", addr)
}

// DialTimeout always fails, because a peer cannot be found by its placeholder address. memberlist
// calls DialAddressTimeout instead, which also receives the peer's name.
func (t *gossipTransport) DialTimeout(addr string, _ time.Duration) (net.Conn, error) {
	return nil, fmt.Errorf("transport: gossip: internal error: cannot dial %s without a node name", addr)
}

// WriteToAddress queues a packet for the peer named in addr, and returns the time at which it did
// so. As with UDP, delivery is not guaranteed: the packet is silently dropped if the queue is full,
// or the peer is unreachable or not a member. An oversized packet is an error, and so is a packet
// for a member after Shutdown.
func (t *gossipTransport) WriteToAddress(packet []byte, addr memberlist.Address) (time.Time, error) {
	if len(packet) > maxGossipPacketSize {
		return time.Time{}, fmt.Errorf("transport: gossip: internal error: packet of %d bytes is too large to send",
			len(packet))
	}
	// Drop a packet for a removed member without an error. memberlist would treat an error as a
	// local fault and abandon its probe, so it would consider that member alive for ever.
	if _, ok := t.config.LookUpPeer(addr.Name); !ok {
		return time.Now(), nil
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	if t.closed {
		return time.Time{}, ErrClosed
	}
	sender := t.senders[addr.Name]
	if sender == nil {
		sender = &gossipSender{transport: t, peerName: addr.Name, queue: make(chan []byte, maxQueuedGossipPackets)}
		t.senders[addr.Name] = sender
		t.wg.Go(sender.run)
	}
	select {
	case sender.queue <- bytes.Clone(packet):
	default: // the queue is full
	}
	return time.Now(), nil
}

// DialAddressTimeout opens a stream to the peer named in addr.
func (t *gossipTransport) DialAddressTimeout(addr memberlist.Address, timeout time.Duration) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(t.ctx, timeout)
	defer cancel()
	conn, err := t.dial(ctx, addr.Name, gossipModeStream)
	if err != nil {
		return nil, err
	}
	return &validatingStream{Conn: t.closeOnShutdown(conn)}, nil
}

// closeOnShutdown wraps conn so that it is closed when the transport shuts down. This interrupts
// any read or write that is blocked on it.
func (t *gossipTransport) closeOnShutdown(conn net.Conn) net.Conn {
	stopAutoClose := context.AfterFunc(t.ctx, func() { conn.Close() })
	return &gossipConn{conn, stopAutoClose}
}

// A gossipConn is a connection returned by [gossipTransport.closeOnShutdown].
type gossipConn struct {
	net.Conn
	stopAutoClose func() bool // cancels the close at shutdown
}

func (c *gossipConn) Close() error {
	c.stopAutoClose()
	return c.Conn.Close()
}

// dial connects to the named member and sends the mode byte, which is gossipModePackets or
// gossipModeStream.
func (t *gossipTransport) dial(ctx context.Context, name string, mode byte) (net.Conn, error) {
	peer, ok := t.config.LookUpPeer(name)
	if !ok {
		return nil, fmt.Errorf("transport: gossip: %q: %w", name, ErrNotMember)
	}
	conn, err := t.server.dialAnyAddr(ctx, peer, protocolGossip)
	if err != nil {
		return nil, err
	}

	if deadline, ok := ctx.Deadline(); ok {
		conn.SetWriteDeadline(deadline)
	}
	if _, err := conn.Write([]byte{mode}); err != nil {
		conn.Close()
		return nil, err
	}
	conn.SetWriteDeadline(time.Time{})
	return conn, nil
}

// PacketCh returns the channel on which memberlist receives incoming packets.
func (t *gossipTransport) PacketCh() <-chan *memberlist.Packet { return t.packets }

// StreamCh returns the channel on which memberlist receives incoming streams.
func (t *gossipTransport) StreamCh() <-chan net.Conn { return t.streams }

// Shutdown stops the transport and waits for its goroutines to exit.
func (t *gossipTransport) Shutdown() error {
	t.mu.Lock()
	t.closed = true
	t.mu.Unlock()
	t.cancel()
	t.wg.Wait()
	return nil
}

// acceptLoop serves incoming gossip connections until the transport or the server is closed. The
// server queues a connection in gossipListener once it has authenticated the caller as a member.
func (t *gossipTransport) acceptLoop() {
	for {
		conn, err := t.server.gossipListener.acceptContext(t.ctx)
		if err != nil {
			return
		}
		t.wg.Go(func() { t.serveConn(conn.(*peerConn)) })
	}
}

// serveConn reads the mode byte of an incoming connection. It then either passes the connection to
// memberlist as a stream, or receives packets from it.
func (t *gossipTransport) serveConn(incoming *peerConn) {
	conn := t.closeOnShutdown(incoming)
	conn.SetReadDeadline(time.Now().Add(gossipModeTimeout))
	var mode [1]byte
	if _, err := io.ReadFull(conn, mode[:]); err != nil {
		conn.Close()
		return
	}
	conn.SetReadDeadline(time.Time{})

	switch mode[0] {
	case gossipModeStream:
		select {
		case t.streams <- &validatingStream{Conn: conn}:
			return // memberlist now owns conn, and closes it
		case <-t.ctx.Done():
		}
	case gossipModePackets:
		t.receivePackets(conn)
	}
	conn.Close()
}

// receivePackets passes the valid packets from conn to memberlist, until a read fails or the
// transport shuts down.
func (t *gossipTransport) receivePackets(conn net.Conn) {
	for {
		data, err := readPacket(conn)
		if err != nil {
			return
		}
		if err := validatePacket(data); err != nil {
			t.config.Logger.Debug("gossip: dropped an invalid packet", "error", err)
			continue
		}
		packet := &memberlist.Packet{Buf: data, From: conn.RemoteAddr(), Timestamp: time.Now()}
		select {
		case t.packets <- packet:
		case <-t.ctx.Done():
			return
		}
	}
}
