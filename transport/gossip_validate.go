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
	gossipMsgPing         = 0
	gossipMsgIndirectPing = 1
	gossipMsgAck          = 2
	gossipMsgSuspect      = 3
	gossipMsgAlive        = 4
	gossipMsgDead         = 5
	gossipMsgPushPull     = 6 // a header, and a row for each node
	gossipMsgCompound     = 7 // a count, 2-byte lengths, and as many messages
	gossipMsgNack         = 11
	gossipMsgHasCRC       = 12 // 4 bytes of a checksum, and a message
	gossipMsgError        = 13
)

// gossipVersionCount is how many protocol versions a node's row must have.
const gossipVersionCount = 6

var errInvalidGossipMessage = errors.New("transport: gossip: a message that no member sends")

// validatePacket refuses a packet that memberlist must not see.
func validatePacket(packet []byte) error {
	if packet[0] == gossipMsgHasCRC && len(packet) > 5 {
		packet = packet[5:]
	}
	if packet[0] != gossipMsgCompound {
		return validatePacketMessage(packet)
	}
	if len(packet) < 2 || len(packet) < 2+2*int(packet[1]) {
		return errInvalidGossipMessage
	}
	lengths, rest := packet[2:2+2*int(packet[1])], packet[2+2*int(packet[1]):]
	for ; len(lengths) > 0; lengths = lengths[2:] {
		size := int(lengths[0])<<8 | int(lengths[1])
		if size == 0 || size > len(rest) {
			return errInvalidGossipMessage
		}
		if err := validatePacketMessage(rest[:size]); err != nil {
			return err
		}
		rest = rest[size:]
	}
	return nil
}

func validatePacketMessage(message []byte) error {
	switch message[0] {
	case gossipMsgPing, gossipMsgIndirectPing, gossipMsgAck, gossipMsgSuspect, gossipMsgAlive, gossipMsgDead, gossipMsgNack:
		return (&gossipReader{src: bytes.NewReader(message[1:])}).readMap()
	}
	return errInvalidGossipMessage
}

// validatingStream is a stream for memberlist. A peer sends one message on it.
type validatingStream struct {
	net.Conn
	message io.Reader // set by the first Read, which has memberlist's deadline
	err     error
}

func (s *validatingStream) Read(p []byte) (int, error) {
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
	r := &gossipReader{src: bufio.NewReader(from)}
	kind, err := r.readBytes(1)
	if err != nil {
		return nil, err
	}
	switch kind[0] {
	case gossipMsgPing, gossipMsgAck, gossipMsgError:
		err = r.readMap()
	case gossipMsgPushPull:
		err = r.readPushPull()
	default:
		err = errInvalidGossipMessage
	}
	return r.consumed, err
}
