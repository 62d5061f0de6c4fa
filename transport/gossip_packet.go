package transport

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"time"
)

// The gossip library, hashicorp/memberlist, expects to send UDP packets and to open TCP streams.
// This package carries both over TLS connections, and this file implements the packets. Each is
// sent as a two-byte big-endian length followed by that many bytes. As with UDP, a packet that
// cannot be delivered is silently dropped.

// The first byte that the caller sends on a gossip connection selects the connection's mode.
const (
	gossipModePackets = 'P' // any number of packets, sent only by the caller
	gossipModeStream  = 'S' // one memberlist stream, used in both directions
)

// writePacket writes packet and its length prefix with a single call to w.Write. The packet must
// not be longer than maxGossipPacketSize.
func writePacket(w io.Writer, packet []byte) error {
	frame := binary.BigEndian.AppendUint16(make([]byte, 0, 2+len(packet)), uint16(len(packet)))
	_, err := w.Write(append(frame, packet...))
	return err
}

// readPacket reads one length-prefixed packet. An empty packet is an error.
func readPacket(r io.Reader) ([]byte, error) {
	var header [2]byte
	if _, err := io.ReadFull(r, header[:]); err != nil {
		return nil, fmt.Errorf("transport: gossip: %w", err)
	}
	size := binary.BigEndian.Uint16(header[:])
	if size == 0 {
		return nil, errors.New("transport: gossip: protocol error: received an empty packet")
	}
	packet := make([]byte, size)
	if _, err := io.ReadFull(r, packet); err != nil {
		return nil, fmt.Errorf("transport: gossip: %w", err)
	}
	return packet, nil
}

// A gossipSender sends the packets for one peer over a single connection. Each sender has its own
// goroutine, so an unreachable peer does not delay the packets for others. Only that goroutine
// uses conn and redialAt.
type gossipSender struct {
	transport *gossipTransport
	peerName  string
	queue     chan []byte // the packets that are waiting to be sent
	conn      net.Conn    // nil while not connected
	redialAt  time.Time   // the earliest time for the next dial after a failed one
}

// run sends the queued packets until the transport shuts down, or until it finds that the peer is
// no longer a member.
func (s *gossipSender) run() {
	defer s.closeConn()
	for {
		select {
		case packet := <-s.queue:
			if _, ok := s.transport.config.LookUpPeer(s.peerName); !ok {
				s.transport.removeSender(s)
				return
			}
			s.send(packet)
		case <-s.transport.ctx.Done():
			return
		}
	}
}

// send writes one packet, and first dials the peer if necessary. After a failed dial, packets are
// dropped for gossipRedialDelay. They are not retained, because they would be stale by the time the
// peer is reachable again.
func (s *gossipSender) send(packet []byte) {
	ctx, cancel := context.WithTimeout(s.transport.ctx, s.transport.server.scaleTimeout(handshakeTimeout))
	defer cancel()

	if s.conn == nil {
		if time.Now().Before(s.redialAt) {
			return
		}
		conn, err := s.transport.dial(ctx, s.peerName, gossipModePackets)
		if err != nil {
			s.redialAt = time.Now().Add(gossipRedialDelay)
			return
		}
		s.conn = conn
	}

	// When ctx is done, interrupt the write by setting a deadline in the past. This enforces the
	// timeout, and keeps a peer that does not read from blocking Shutdown for ever. The callback
	// runs in another goroutine, so it must not access s.conn.
	conn := s.conn
	stop := context.AfterFunc(ctx, func() { conn.SetWriteDeadline(time.Unix(1, 0)) })
	defer stop()
	if err := writePacket(s.conn, packet); err != nil {
		s.closeConn()
	}
}

func (s *gossipSender) closeConn() {
	if s.conn != nil {
		s.conn.Close()
		s.conn = nil
	}
}

// removeSender unregisters s, whose peer is no longer a member.
func (t *gossipTransport) removeSender(s *gossipSender) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.senders[s.peerName] == s {
		delete(t.senders, s.peerName)
	}
}
