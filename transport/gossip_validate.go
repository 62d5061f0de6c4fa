package transport

import (
	"bufio"
	"bytes"
	"errors"
	"io"
	"net"
)

// memberlist allocates and indexes by some lengths that a peer sends without checking them, so one
// member could end all others' processes: 0.7.0 checks more of them than 0.6.0. Therefore memberlist
// gets only messages that were read completely, are within a limit, and are of a kind that members
// send.

// The kinds of messages, which are their first bytes. Members send no others: gossip has no user
// messages, no compression, no encryption and no label.
const (
	gossipPing         = 0
	gossipIndirectPing = 1
	gossipAck          = 2
	gossipSuspect      = 3
	gossipAlive        = 4
	gossipDead         = 5
	gossipState        = 6 // a header, and a row for each node
	gossipCompound     = 7 // a count, 2-byte lengths, and as many messages
	gossipNack         = 11
	gossipChecked      = 12 // 4 bytes of a checksum, and a message
	gossipError        = 13
)

// gossipVersions is how many protocol versions a node's row must have.
const gossipVersions = 6

var errGossipMessage = errors.New("transport: gossip: a message that no member sends")

// checkPacket refuses a packet that memberlist must not see.
func checkPacket(packet []byte) error {
	if packet[0] == gossipChecked && len(packet) > 5 {
		packet = packet[5:]
	}
	if packet[0] != gossipCompound {
		return checkPacketMessage(packet)
	}
	if len(packet) < 2 || len(packet) < 2+2*int(packet[1]) {
		return errGossipMessage
	}
	lengths, rest := packet[2:2+2*int(packet[1])], packet[2+2*int(packet[1]):]
	for ; len(lengths) > 0; lengths = lengths[2:] {
		size := int(lengths[0])<<8 | int(lengths[1])
		if size == 0 || size > len(rest) {
			return errGossipMessage
		}
		if err := checkPacketMessage(rest[:size]); err != nil {
			return err
		}
		rest = rest[size:]
	}
	return nil
}

func checkPacketMessage(message []byte) error {
	switch message[0] {
	case gossipPing, gossipIndirectPing, gossipAck, gossipSuspect, gossipAlive, gossipDead, gossipNack:
		return (&gossipReader{from: bytes.NewReader(message[1:])}).fields()
	}
	return errGossipMessage
}

// checkedStream is a stream for memberlist. A peer sends one message on it.
type checkedStream struct {
	net.Conn
	message io.Reader // set by the first Read, which has memberlist's deadline
	err     error
}

func (s *checkedStream) Read(p []byte) (int, error) {
	if s.message == nil && s.err == nil {
		var message []byte
		if message, s.err = readStreamMessage(s.Conn); s.err == nil {
			s.message = bytes.NewReader(message)
		}
	}
	if s.err != nil {
		return 0, s.err
	}
	return s.message.Read(p)
}

func readStreamMessage(from io.Reader) ([]byte, error) {
	r := &gossipReader{from: bufio.NewReader(from)}
	kind, err := r.take(1)
	if err != nil {
		return nil, err
	}
	switch kind[0] {
	case gossipPing, gossipAck, gossipError:
		err = r.fields()
	case gossipState:
		err = r.state()
	default:
		err = errGossipMessage
	}
	return r.read, err
}
