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
		return nil, fmt.Errorf("transport: gossip: message exceeds the limit of %d bytes", maxGossipMessageSize)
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
	if parseMsgpackPrefix(r.consumed[start]).valuesPerItem != valuesPerMapItem {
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
	format := parseMsgpackPrefix(prefix[0])
	if format.unsupported || depth > maxGossipDepth {
		return errInvalidGossipMessage
	}
	length := format.impliedLength
	if format.lengthFieldSize > 0 {
		encodedLength, err := r.readBytes(format.lengthFieldSize)
		if err != nil {
			return err
		}
		for _, b := range encodedLength {
			length = length<<8 | int(b)
		}
	}

	if format.valuesPerItem == 0 { // neither an array nor a map, so length counts bytes
		_, err := r.readBytes(length)
		return err
	}
	for range length {
		for range format.valuesPerItem {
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

// A msgpackFormat describes what follows the first byte, or prefix, of a MessagePack value. The zero
// value means that nothing follows.
//
// The length of an array or map counts its items, and that of any other value counts its bytes. Either
// the prefix implies the length, or a big-endian length field follows the prefix.
type msgpackFormat struct {
	impliedLength   int  // 0 if there is a length field
	lengthFieldSize int  // in bytes; 0 if the length is implied
	valuesPerItem   int  // 0 unless the value is an array or a map
	unsupported     bool // memberlist does not write this format
}

// parseMsgpackPrefix interprets the first byte of a MessagePack value. The formats are specified in
// https://github.com/msgpack/msgpack/blob/master/spec.md.
func parseMsgpackPrefix(prefix byte) msgpackFormat {
	// Within a family such as uint 8, 16, 32 and 64, each successive prefix doubles the size.
	switch {
	case prefix <= 0x7f, prefix >= 0xe0: // positive and negative fixint
		return msgpackFormat{}
	case prefix == 0xc0, prefix == 0xc2, prefix == 0xc3: // nil, false, true
		return msgpackFormat{}
	case prefix <= 0x8f: // fixmap
		return msgpackFormat{impliedLength: int(prefix & 0x0f), valuesPerItem: valuesPerMapItem}
	case prefix <= 0x9f: // fixarray
		return msgpackFormat{impliedLength: int(prefix & 0x0f), valuesPerItem: valuesPerArrayItem}
	case prefix <= 0xbf: // fixstr
		return msgpackFormat{impliedLength: int(prefix & 0x1f)}
	case prefix >= 0xc4 && prefix <= 0xc6: // bin 8, 16, 32
		return msgpackFormat{lengthFieldSize: 1 << (prefix - 0xc4)}
	case prefix >= 0xcc && prefix <= 0xcf: // uint 8, 16, 32, 64
		return msgpackFormat{impliedLength: 1 << (prefix - 0xcc)}
	case prefix >= 0xd0 && prefix <= 0xd3: // int 8, 16, 32, 64
		return msgpackFormat{impliedLength: 1 << (prefix - 0xd0)}
	case prefix >= 0xd9 && prefix <= 0xdb: // str 8, 16, 32
		return msgpackFormat{lengthFieldSize: 1 << (prefix - 0xd9)}
	case prefix == 0xdc, prefix == 0xdd: // array 16, 32
		return msgpackFormat{lengthFieldSize: 2 << (prefix - 0xdc), valuesPerItem: valuesPerArrayItem}
	case prefix == 0xde, prefix == 0xdf: // map 16, 32
		return msgpackFormat{lengthFieldSize: 2 << (prefix - 0xde), valuesPerItem: valuesPerMapItem}
	}
	return msgpackFormat{unsupported: true} // floats, extensions and the unused prefix 0xc1
}
