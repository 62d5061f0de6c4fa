package fsm

import (
	"bytes"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/fxamacker/cbor/v2"

	"github.com/keycustodian/keycustodian/dkek"
)

// EnvelopeFormat is the first byte of every encoded command. The second byte is the command's
// [Kind]. These two bytes are the envelope, and the rest of the command is CBOR.
const EnvelopeFormat = 1

// ErrUnknownKind means that this build is too old for the data that it was given: a command has an
// unknown format or kind, a snapshot or a backup has an unknown format, or the cluster's command
// version is above [CommandVersion]. If the error is in [Result.Fatal], the node must stop, because its
// state would diverge if it skipped commands that the other nodes apply.
var ErrUnknownKind = errors.New("fsm: unknown data format or command kind: this build is too old to read the data")

// A commandMessage is the CBOR map that follows the envelope of a command. It contains the fields
// of the [Header] and the encoded [Body].
type commandMessage struct {
	Request RequestID        `cbor:"1,keyasint"`
	Time    int64            `cbor:"2,keyasint"`
	Who     dkek.Fingerprint `cbor:"3,keyasint"` // [Actor.Who]
	Node    dkek.NodeID      `cbor:"4,keyasint"` // [Actor.Node]
	Body    cbor.RawMessage  `cbor:"5,keyasint"`

	Workload Workload `cbor:"6,keyasint,omitzero"`
}

// cborModes returns the CBOR encoder and decoder of this package. Commands, rows and statements are
// hashed or signed, so each value must have exactly one encoding. The encoder therefore writes the
// core deterministic encoding of RFC 8949, section 4.2.1. The decoder is strict, and limits the
// size and depth of its input.
var cborModes = sync.OnceValues(func() (cbor.UserBufferEncMode, cbor.DecMode) {
	options := cbor.CoreDetEncOptions()
	// By default, a nil slice or map is encoded differently from an empty one.
	options.NilContainers = cbor.NilContainerAsEmpty
	enc, err := options.UserBufferEncMode()
	if err != nil {
		panic(err) // unreachable: the options are constant and valid
	}
	dec, err := cbor.DecOptions{
		DupMapKey:         cbor.DupMapKeyEnforcedAPF,
		IndefLength:       cbor.IndefLengthForbidden,
		TagsMd:            cbor.TagsForbidden,
		ExtraReturnErrors: cbor.ExtraDecErrorUnknownField,
		MaxNestedLevels:   16,
		MaxArrayElements:  MaxCommandBytes, // each element takes at least one byte
		MaxMapPairs:       1024,
	}.DecMode()
	if err != nil {
		panic(err) // unreachable: the options are constant and valid
	}
	return enc, dec
})

// marshalCanonical returns the core deterministic CBOR encoding of v.
func marshalCanonical(v any) ([]byte, error) {
	enc, _ := cborModes() // the second result is the decoder
	var buffer bytes.Buffer
	if err := enc.MarshalToBuffer(v, &buffer); err != nil {
		return nil, err
	}
	return buffer.Bytes(), nil
}

// unmarshalCanonical decodes data into v. It returns an error unless data is exactly what
// [marshalCanonical] produces for the decoded value.
func unmarshalCanonical(data []byte, v any) error {
	enc, dec := cborModes()
	if err := dec.Unmarshal(data, v); err != nil {
		return err
	}
	reencoded := bytes.NewBuffer(make([]byte, 0, len(data)))
	if err := enc.MarshalToBuffer(v, reencoded); err != nil {
		return err
	}
	if !bytes.Equal(data, reencoded.Bytes()) {
		return errors.New("malformed data: the data is not in core deterministic CBOR encoding")
	}
	return nil
}

// Encode returns the encoding of c for the log. If that would exceed [MaxCommandBytes], the error
// is an [*Error] with the code [BadRequest].
func Encode(c Command) ([]byte, error) {
	if c.Body == nil {
		return nil, errors.New("fsm: encode: internal error: the command has no body")
	}
	body, err := marshalCanonical(c.Body)
	if err != nil {
		return nil, fmt.Errorf("fsm: encode: %w", err)
	}
	return encodeMessage(c.Body.Kind(), commandMessage{
		Request:  c.Request,
		Time:     c.Time,
		Who:      c.Actor.Who,
		Node:     c.Actor.Node,
		Body:     body,
		Workload: c.Workload,
	})
}

// encodeMessage returns the envelope for kind, followed by the encoding of message.
func encodeMessage(kind Kind, message commandMessage) ([]byte, error) {
	enc, _ := cborModes()
	buffer := bytes.NewBuffer(make([]byte, 0, len(message.Body)+128)) // with room for a typical header
	buffer.Write([]byte{EnvelopeFormat, byte(kind)})
	if err := enc.MarshalToBuffer(message, buffer); err != nil {
		return nil, fmt.Errorf("fsm: encode: %w", err)
	}
	if buffer.Len() > MaxCommandBytes {
		return nil, refuse(BadRequest, "the request is too large for the Raft log: %d bytes, but the limit is %d",
			buffer.Len(), MaxCommandBytes)
	}
	return buffer.Bytes(), nil
}

// Decode parses an encoded command. It accepts only what [Encode] produces, and so rejects unknown
// fields, duplicate keys, indefinite lengths, tags, floats, any other encoding of the same command,
// and input longer than [MaxCommandBytes]. For an unknown format or kind, the error wraps
// [ErrUnknownKind].
func Decode(encoded []byte) (Command, error) {
	c, _, err := decodeCommand(encoded)
	return c, err
}

// decodeCommand is like [Decode], but also returns the canonical encoding of the body.
func decodeCommand(encoded []byte) (Command, []byte, error) {
	message, body, err := decodeMessage(encoded)
	if err != nil {
		return Command{}, nil, err
	}
	if err := unmarshalCanonical(message.Body, body); err != nil {
		return Command{}, nil, fmt.Errorf("fsm: decode kind %d: %w", encoded[1], err)
	}
	header := Header{
		Request:  message.Request,
		Time:     message.Time,
		Actor:    Actor{Who: message.Who, Node: message.Node},
		Workload: message.Workload,
	}
	return Command{Header: header, Body: body}, message.Body, nil
}

// decodeMessage checks the envelope of a command and decodes the message that follows it. It leaves
// the body encoded, and returns an empty Body of the command's kind to decode it into.
func decodeMessage(encoded []byte) (commandMessage, Body, error) {
	var message commandMessage
	if len(encoded) > MaxCommandBytes {
		return message, nil, fmt.Errorf("fsm: decode: the command has %d bytes, but the limit is %d",
			len(encoded), MaxCommandBytes)
	}
	if len(encoded) < 2 {
		return message, nil, errors.New("fsm: decode: the command is truncated")
	}
	body := newBody(Kind(encoded[1]))
	if encoded[0] != EnvelopeFormat || body == nil {
		return message, nil, fmt.Errorf("%w (format %d, kind %d)", ErrUnknownKind, encoded[0], encoded[1])
	}
	if err := unmarshalCanonical(encoded[2:], &message); err != nil {
		return message, nil, fmt.Errorf("fsm: decode: %w", err)
	}
	return message, body, nil
}

// Stamp returns a copy of an encoded command in which [Header.Time] is set to now, replacing any
// previous value. The leader calls it just before it appends the command to the log, so that all
// nodes apply the command with the same time.
func Stamp(encoded []byte, now time.Time) ([]byte, error) {
	message, _, err := decodeMessage(encoded)
	if err != nil {
		return nil, err
	}
	message.Time = now.UnixMilli()
	return encodeMessage(Kind(encoded[1]), message)
}
