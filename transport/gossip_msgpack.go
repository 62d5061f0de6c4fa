package transport

import (
	"fmt"
	"io"

	"github.com/hashicorp/go-msgpack/v2/codec"
)

// gossipReader reads one message of memberlist's, which consists of MessagePack, and keeps its
// bytes. It reads at most maxGossipMessageSize, whatever lengths the message announces.
type gossipReader struct {
	src      io.Reader
	consumed []byte
}

func (r *gossipReader) readBytes(size int) ([]byte, error) {
	begin := len(r.consumed)
	if size < 0 || size > maxGossipMessageSize-begin {
		return nil, fmt.Errorf("transport: gossip: a message of more than %d bytes", maxGossipMessageSize)
	}
	r.consumed = append(r.consumed, make([]byte, size)...)
	_, err := io.ReadFull(r.src, r.consumed[begin:])
	return r.consumed[begin:], err
}

// readPushPull reads an exchange of state.
func (r *gossipReader) readPushPull() error {
	var header struct{ Nodes, UserStateLen int }
	if err := r.decodeStruct(&header); err != nil {
		return err
	}
	if header.Nodes < 0 || header.UserStateLen != 0 {
		return errInvalidGossipMessage
	}
	for range header.Nodes {
		var row struct{ Vsn []uint8 }
		if err := r.decodeStruct(&row); err != nil {
			return err
		}
		if len(row.Vsn) != gossipVersionCount {
			return errInvalidGossipMessage
		}
	}
	return nil
}

// decodeStruct reads a struct, with the decoder that memberlist uses.
func (r *gossipReader) decodeStruct(into any) error {
	begin := len(r.consumed)
	if err := r.readMap(); err != nil {
		return err
	}
	if err := codec.NewDecoderBytes(r.consumed[begin:], &codec.MsgpackHandle{}).Decode(into); err != nil {
		return fmt.Errorf("transport: gossip: %w", err)
	}
	return nil
}

// readMap reads a map, which is how memberlist writes a struct.
func (r *gossipReader) readMap() error {
	begin := len(r.consumed)
	if err := r.readValue(0); err != nil {
		return err
	}
	if _, _, perItem := parseMsgpackPrefix(r.consumed[begin]); perItem != 2 {
		return errInvalidGossipMessage
	}
	return nil
}

func (r *gossipReader) readValue(depth int) error {
	head, err := r.readBytes(1)
	if err != nil {
		return err
	}
	lengthBytes, length, perItem := parseMsgpackPrefix(head[0])
	if lengthBytes < 0 || depth > maxGossipDepth {
		return errInvalidGossipMessage
	}
	if lengthBytes > 0 {
		digits, err := r.readBytes(lengthBytes)
		if err != nil {
			return err
		}
		for _, digit := range digits {
			length = length<<8 | int(digit)
		}
	}
	if perItem == 0 {
		_, err := r.readBytes(length)
		return err
	}
	for range length {
		for range perItem {
			if err := r.readValue(depth + 1); err != nil {
				return err
			}
		}
	}
	return nil
}

// parseMsgpackPrefix says what follows the first byte of a value: how many bytes of a length, or else the
// length. It counts bytes where perItem is 0, else items of so many values: 1 in an array, 2 in a
// map. lengthBytes is -1 for what memberlist does not write.
func parseMsgpackPrefix(head byte) (lengthBytes, length, perItem int) {
	switch {
	case head <= 0x7f, head >= 0xe0, head == 0xc0, head == 0xc2, head == 0xc3: // small numbers, nil, false, true
		return 0, 0, 0
	case head <= 0x8f:
		return 0, int(head & 0x0f), 2
	case head <= 0x9f:
		return 0, int(head & 0x0f), 1
	case head <= 0xbf: // string
		return 0, int(head & 0x1f), 0
	case head >= 0xc4 && head <= 0xc6: // bytes
		return 1 << (head - 0xc4), 0, 0
	case head >= 0xcc && head <= 0xcf: // unsigned
		return 0, 1 << (head - 0xcc), 0
	case head >= 0xd0 && head <= 0xd3: // signed
		return 0, 1 << (head - 0xd0), 0
	case head >= 0xd9 && head <= 0xdb: // string
		return 1 << (head - 0xd9), 0, 0
	case head == 0xdc, head == 0xdd:
		return 2 << (head - 0xdc), 0, 1
	case head == 0xde, head == 0xdf:
		return 2 << (head - 0xde), 0, 2
	}
	return -1, 0, 0
}
