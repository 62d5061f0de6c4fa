package transport

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"errors"
	"io"
	"net"
)

// This file validates incoming gossip before it reaches hashicorp/memberlist, the gossip library.
//
// memberlist 0.6.0 allocates memory and indexes slices using lengths from a message without
// checking them, so one malicious member could crash all the others. A message is therefore passed
// on only if it has been read completely, is within the size limit, and has a type that honest
// members send. [gossipReader] checks the MessagePack encoding of the message bodies.

// The first byte of a memberlist message is its type. These are memberlist's values for the types
// that members send. The others are for features that this package does not use: user messages,
// compression, encryption and labels. Unless noted, the type is followed by one MessagePack map.
const (
	gossipMsgPing         = 0
	gossipMsgIndirectPing = 1
	gossipMsgAck          = 2
	gossipMsgSuspect      = 3
	gossipMsgAlive        = 4
	gossipMsgDead         = 5
	gossipMsgPushPull     = 6 // the sender's view of all nodes: a header map, then one map for each node
	gossipMsgCompound     = 7 // several messages in one packet; see validateCompoundMessage
	gossipMsgNack         = 11
	gossipMsgHasCRC       = 12 // a four-byte checksum, then another message
	gossipMsgError        = 13
)

// gossipVersionCount is the number of protocol versions in the state of a node: the minimum, maximum
// and current version of memberlist's protocol, and the same three of the application's. When memberlist
// merges the state from a push/pull message, it assumes that a list which is not empty has all six.
const gossipVersionCount = 6

var errInvalidGossipMessage = errors.New("transport: gossip: received a malformed or unsupported message")

// validatePacket returns an error if packet, which must not be empty, is unsafe to pass to
// memberlist. After an optional checksum header, a packet contains a single message or a compound
// message.
func validatePacket(packet []byte) error {
	const crcHeaderSize = 1 + 4 // the type and the checksum
	if packet[0] == gossipMsgHasCRC && len(packet) > crcHeaderSize {
		packet = packet[crcHeaderSize:]
	}
	if packet[0] == gossipMsgCompound {
		return validateCompoundMessage(packet[1:])
	}
	return validatePacketMessage(packet)
}

// validateCompoundMessage validates each part of a compound message. The body, which follows the
// type, consists of a one-byte count, a two-byte big-endian length for each part, and the parts.
func validateCompoundMessage(body []byte) error {
	if len(body) == 0 {
		return errInvalidGossipMessage
	}
	count := int(body[0])
	headerSize := 1 + 2*count
	if len(body) < headerSize {
		return errInvalidGossipMessage
	}

	lengths, parts := body[1:headerSize], body[headerSize:]
	for i := range count {
		size := int(binary.BigEndian.Uint16(lengths[2*i:]))
		if size == 0 || size > len(parts) {
			return errInvalidGossipMessage
		}
		if err := validatePacketMessage(parts[:size]); err != nil {
			return err
		}
		parts = parts[size:]
	}
	return nil
}

// validatePacketMessage checks that message, which must not be empty, has a type that members send
// in packets, followed by a well-formed map. It rejects nested compound messages.
func validatePacketMessage(message []byte) error {
	switch message[0] {
	case gossipMsgPing, gossipMsgIndirectPing, gossipMsgAck, gossipMsgSuspect,
		gossipMsgAlive, gossipMsgDead, gossipMsgNack:
		r := &gossipReader{src: bytes.NewReader(message[1:])}
		return r.readMap()
	}
	return errInvalidGossipMessage
}

// A validatingStream wraps a gossip stream, on which the peer sends a single message. Its first Read
// receives and validates the whole message. Reads then return the buffered message, followed by
// [io.EOF].
//
// The validation waits for the first Read because memberlist sets a deadline on the stream only after
// it has received the stream. An earlier read would have no deadline.
type validatingStream struct {
	net.Conn
	message io.Reader // the unread part of the validated message; nil before the first Read
	err     error     // the error from reading or validating the message
}

func (s *validatingStream) Read(p []byte) (int, error) {
	if s.err != nil {
		return 0, s.err
	}
	if s.message == nil {
		message, err := readStreamMessage(s.Conn)
		if err != nil {
			s.err = err
			return 0, err
		}
		s.message = bytes.NewReader(message)
	}
	return s.message.Read(p)
}

// readStreamMessage reads and validates one message from a gossip stream, and returns its bytes. It
// may consume input beyond the end of the message.
func readStreamMessage(src io.Reader) ([]byte, error) {
	r := &gossipReader{src: bufio.NewReader(src)}
	msgType, err := r.readBytes(1)
	if err != nil {
		return nil, err
	}
	switch msgType[0] {
	case gossipMsgPing, gossipMsgAck, gossipMsgError:
		err = r.readMap()
	case gossipMsgPushPull:
		err = r.readPushPull()
	default:
		err = errInvalidGossipMessage
	}
	return r.consumed, err
}
