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

// The first byte of a kc-gossip/1 connection.
const (
	gossipModePackets = 'P'
	gossipModeStream  = 'S'
)

// writePacket writes a two-byte big-endian length and the packet in one Write.
func writePacket(w io.Writer, packet []byte) error {
	frame := binary.BigEndian.AppendUint16(make([]byte, 0, 2+len(packet)), uint16(len(packet)))
	_, err := w.Write(append(frame, packet...))
	return err
}

// readPacket reads what writePacket wrote. An empty packet is refused.
func readPacket(r io.Reader) ([]byte, error) {
	var head [2]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return nil, fmt.Errorf("transport: gossip: %w", err)
	}
	size := binary.BigEndian.Uint16(head[:])
	if size == 0 {
		return nil, errors.New("transport: gossip: empty packet")
	}
	packet := make([]byte, size)
	if _, err := io.ReadFull(r, packet); err != nil {
		return nil, fmt.Errorf("transport: gossip: %w", err)
	}
	return packet, nil
}

// gossipSender writes the packets for one peer on one connection.
type gossipSender struct {
	transport *gossipTransport
	peerName  string
	queue     chan []byte
	conn      net.Conn
	redialAt  time.Time
}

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

// send dials if it must. After a failure it drops the packets for this peer for a moment: they
// would be out of date when the peer is back.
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
	// This sets the deadline of ctx. It also ends the write at Shutdown, which does not wait for
	// a peer that does not read.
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

// removeSender removes the sender of a peer that is not a member any more.
func (t *gossipTransport) removeSender(s *gossipSender) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.senders[s.peerName] == s {
		delete(t.senders, s.peerName)
	}
}
