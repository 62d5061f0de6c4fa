package envelope

import "encoding/binary"

// The first byte of a wrapped data key, sealed value or stream identifies its format. See docs/format.md.
const (
	formatWrapped = 1
	formatValue   = 2
	formatStream  = 3
)

// headerSize is the length of the header of values and streams: the format and the ID of the
// data key.
const headerSize = 1 + 16

func appendHeader(b []byte, format byte, id [16]byte) []byte {
	return append(append(b, format), id[:]...)
}

func cutHeader(sealed []byte, format byte) (id [16]byte, rest []byte, err error) {
	if len(sealed) < headerSize || sealed[0] != format {
		return id, nil, ErrOpen
	}
	return [16]byte(sealed[1:headerSize]), sealed[headerSize:], nil
}

// decodeWrapped parses a wrapped data key. It consists of the format byte, the version of the custodian's
// key (4 bytes, big-endian), and the custodian's ciphertext of the data key.
func decodeWrapped(wrapped []byte) (version uint32, ciphertext []byte, err error) {
	const prefixSize = 1 + 4 // the format byte and the version
	if len(wrapped) < prefixSize || wrapped[0] != formatWrapped {
		return 0, nil, ErrOpen
	}
	version = binary.BigEndian.Uint32(wrapped[1:])
	if version == 0 { // key versions start at 1
		return 0, nil, ErrOpen
	}
	return version, wrapped[prefixSize:], nil
}

func encodeWrapped(version uint32, ciphertext []byte) []byte {
	return append(binary.BigEndian.AppendUint32([]byte{formatWrapped}, version), ciphertext...)
}
