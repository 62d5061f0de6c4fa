package transport

import (
	"fmt"
	"io"

	"github.com/hashicorp/go-msgpack/v2/codec"
)

// A gossipReader reads one message of hashicorp/memberlist, the gossip library, and checks the
// structure of its MessagePack encoding. memberlist trusts some of the lengths in a message, so a
// malicious member could otherwise make it panic or exhaust its memory.
//
// The reader retains the bytes that it has read, so that they can be passed on to memberlist. It
// reads at most maxGossipMessageSize bytes, whatever lengths the message announces.
type gossipReader struct {
	src      io.Reader
	consumed []byte // everything read from src so far
}

// readBytes reads the next size bytes, appends them to r.consumed and returns them. A negative
// size, which results if a length overflows a 32-bit int, is rejected as too large.
func (r *gossipReader) readBytes(size int) ([]byte, error) {
	start := len(r.consumed)
	if size < 0 || size > maxGossipMessageSize-start {
		return nil, fmt.Errorf("transport: gossip: a message of more than %d bytes", maxGossipMessageSize)
	}
	r.consumed = append(r.consumed, make([]byte, size)...)
	_, err := io.ReadFull(r.src, r.consumed[start:])
	return r.consumed[start:], err
}

// readPushPull reads the body of a push/pull message, in which a member sends its view of all nodes.
// The body consists of a header and the state of each node. Only the fields that need checking are
// decoded, and their names are memberlist's.
func (r *gossipReader) readPushPull() error {
	var header struct{ Nodes, UserStateLen int }
	if err := r.decodeStruct(&header); err != nil {
		return err
	}
	// User state is application-defined data, which members do not send.
	if header.Nodes < 0 || header.UserStateLen != 0 {
		return errInvalidGossipMessage
	}
	for range header.Nodes {
		// Vsn lists the node's protocol versions. memberlist can panic if some are missing.
		var node struct{ Vsn []uint8 }
		if err := r.decodeStruct(&node); err != nil {
			return err
		}
		if len(node.Vsn) != gossipVersionCount {
			return errInvalidGossipMessage
		}
	}
	return nil
}

// decodeStruct reads a map and decodes it into the struct that dst points to. It uses the same
// decoder as memberlist, so that both see the same values.
func (r *gossipReader) decodeStruct(dst any) error {
	start := len(r.consumed)
	if err := r.readMap(); err != nil {
		return err
	}
	if err := codec.NewDecoderBytes(r.consumed[start:], &codec.MsgpackHandle{}).Decode(dst); err != nil {
		return fmt.Errorf("transport: gossip: %w", err)
	}
	return nil
}

// readMap reads one value and checks that it is a map, which is how memberlist encodes a struct.
func (r *gossipReader) readMap() error {
	start := len(r.consumed)
	if err := r.readValue(0 /* depth */); err != nil {
		return err
	}
	if _, _, valuesPerItem := parseMsgpackPrefix(r.consumed[start]); valuesPerItem != valuesPerMapItem {
		return errInvalidGossipMessage
	}
	return nil
}

// readValue reads one value, including all values nested in it, without decoding it. The depth of a
// top-level value is 0.
func (r *gossipReader) readValue(depth int) error {
	prefix, err := r.readBytes(1)
	if err != nil {
		return err
	}
	// The prefix either implies the value's length, or is followed by lengthBytes bytes that hold it.
	// A negative lengthBytes marks a format that memberlist does not write.
	lengthBytes, length, valuesPerItem := parseMsgpackPrefix(prefix[0])
	if lengthBytes < 0 || depth > maxGossipDepth {
		return errInvalidGossipMessage
	}
	if lengthBytes > 0 {
		encodedLength, err := r.readBytes(lengthBytes)
		if err != nil {
			return err
		}
		for _, b := range encodedLength {
			length = length<<8 | int(b)
		}
	}

	// The length of an array or map counts its items. The length of any other value counts its bytes.
	if valuesPerItem == 0 { // neither an array nor a map
		_, err := r.readBytes(length)
		return err
	}
	for range length {
		for range valuesPerItem {
			if err := r.readValue(depth + 1); err != nil {
				return err
			}
		}
	}
	return nil
}

// The number of MessagePack values that make up one item of an array or a map.
const (
	valuesPerArrayItem = 1
	valuesPerMapItem   = 2 // a key and a value
)

// parseMsgpackPrefix interprets the first byte of a MessagePack value. The formats are specified in
// https://github.com/msgpack/msgpack/blob/master/spec.md.
//
// If lengthBytes is positive, that many bytes follow and hold the length in big-endian order. If it
// is 0, the length is returned directly. It is -1 for floats, extensions and the unused prefix 0xc1,
// which memberlist does not write. valuesPerItem is 0 unless the value is an array or a map.
func parseMsgpackPrefix(prefix byte) (lengthBytes, length, valuesPerItem int) {
	// Within a family such as uint 8, 16, 32 and 64, each successive prefix doubles the size.
	switch {
	case prefix <= 0x7f, prefix >= 0xe0: // positive and negative fixint
		return 0, 0, 0
	case prefix == 0xc0, prefix == 0xc2, prefix == 0xc3: // nil, false, true
		return 0, 0, 0
	case prefix <= 0x8f: // fixmap
		return 0, int(prefix & 0x0f), valuesPerMapItem
	case prefix <= 0x9f: // fixarray
		return 0, int(prefix & 0x0f), valuesPerArrayItem
	case prefix <= 0xbf: // fixstr
		return 0, int(prefix & 0x1f), 0
	case prefix >= 0xc4 && prefix <= 0xc6: // bin 8, 16, 32
		return 1 << (prefix - 0xc4), 0, 0
	case prefix >= 0xcc && prefix <= 0xcf: // uint 8, 16, 32, 64
		return 0, 1 << (prefix - 0xcc), 0
	case prefix >= 0xd0 && prefix <= 0xd3: // int 8, 16, 32, 64
		return 0, 1 << (prefix - 0xd0), 0
	case prefix >= 0xd9 && prefix <= 0xdb: // str 8, 16, 32
		return 1 << (prefix - 0xd9), 0, 0
	case prefix == 0xdc, prefix == 0xdd: // array 16, 32
		return 2 << (prefix - 0xdc), 0, valuesPerArrayItem
	case prefix == 0xde, prefix == 0xdf: // map 16, 32
		return 2 << (prefix - 0xde), 0, valuesPerMapItem
	}
	return -1, 0, 0
}
