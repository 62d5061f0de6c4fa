package transport

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"

	"github.com/fxamacker/cbor/v2"
)

// This file contains the encoding of join messages and of the error responses of peer RPC. Both use
// CBOR. A join message is sent as a frame, which is a four-byte big-endian length followed by that
// many bytes.

// strictDecMode returns the CBOR decoding mode for messages from other nodes. It rejects indefinite
// lengths, duplicate or unknown fields, tags, and text that is not UTF-8. The messages are small
// flat maps, so it also uses the lowest structural limits that the library accepts.
func strictDecMode() cbor.DecMode {
	mode, err := cbor.DecOptions{
		DupMapKey:         cbor.DupMapKeyEnforcedAPF,
		IndefLength:       cbor.IndefLengthForbidden,
		TagsMd:            cbor.TagsForbidden,
		ExtraReturnErrors: cbor.ExtraDecErrorUnknownField,
		MaxNestedLevels:   4,
		MaxMapPairs:       16,
		MaxArrayElements:  16,
	}.DecMode()
	if err != nil {
		panic(err) // the options are constant
	}
	return mode
}

// encodeCBOR returns the deterministic CBOR encoding of value (RFC 8949, section 4.2.1).
func encodeCBOR(value any) ([]byte, error) {
	mode, err := cbor.CoreDetEncOptions().EncMode()
	if err != nil {
		return nil, err
	}
	return mode.Marshal(value)
}

// wireError is the CBOR form of a [RemoteError].
type wireError struct {
	Code    string `cbor:"1,keyasint"`
	Message string `cbor:"2,keyasint"`
}

// encodeError returns the body of a peer RPC error response.
func encodeError(e *RemoteError) ([]byte, error) {
	return encodeCBOR(wireError{e.Code, e.Message})
}

// decodeError parses the body of a peer RPC error response. The first result is the error that the
// peer sent. The second is non-nil if the body is malformed.
func decodeError(data []byte) (*RemoteError, error) {
	var w wireError
	if err := strictDecMode().Unmarshal(data, &w); err != nil {
		return nil, fmt.Errorf("transport: invalid error response from peer: %w", err)
	}
	if !isValidName(w.Code, maxErrorCodeLen) || len(w.Message) > maxErrorMessageLen {
		return nil, fmt.Errorf("transport: invalid error response from peer: malformed code or oversized message")
	}
	return &RemoteError{w.Code, w.Message}, nil
}

// writeFrame writes payload as one frame, with a single call to w.Write.
func writeFrame(w io.Writer, payload []byte) error {
	frame := make([]byte, 4, 4+len(payload))
	binary.BigEndian.PutUint32(frame, uint32(len(payload)))
	_, err := w.Write(append(frame, payload...))
	return err
}

// errFrameTooLarge is returned if a received frame exceeds its limit. It is distinct from
// [ErrTooLarge], which tells the caller that its request was not sent.
var errFrameTooLarge = errors.New("frame too large")

// readFrame reads one frame and returns its payload, which may have at most maxSize bytes. The
// buffer grows as data arrives, so a peer cannot cause a large allocation merely by announcing a
// large frame.
func readFrame(r io.Reader, maxSize int) ([]byte, error) {
	var header [4]byte
	if _, err := io.ReadFull(r, header[:]); err != nil {
		return nil, fmt.Errorf("transport: read frame: %w", err)
	}
	size := binary.BigEndian.Uint32(header[:])
	if int64(size) > int64(maxSize) {
		return nil, fmt.Errorf("transport: read frame: %d bytes exceed the limit of %d: %w",
			size, maxSize, errFrameTooLarge)
	}

	payload, err := io.ReadAll(io.LimitReader(r, int64(size)))
	if err == nil && len(payload) < int(size) {
		err = io.ErrUnexpectedEOF
	}
	if err != nil {
		return nil, fmt.Errorf("transport: read frame: %w", err)
	}
	return payload, nil
}
