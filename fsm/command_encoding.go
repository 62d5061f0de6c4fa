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

// EnvelopeFormat is the first byte of every command; the second is its kind.
const EnvelopeFormat = 1

// ErrUnknownKind means that a command has a format or kind that this build does not
// know, or that the cluster is at a command version that this build does not read. The
// latter stops the node: if it skipped what others apply, their states would diverge.
var ErrUnknownKind = errors.New("fsm: command of an unknown format or kind: this build is too old for the log")

// commandMessage is the CBOR that follows the envelope of a command.
type commandMessage struct {
	Request RequestID        `cbor:"1,keyasint"`
	Time    int64            `cbor:"2,keyasint"`
	Who     dkek.Fingerprint `cbor:"3,keyasint"`
	Node    dkek.NodeID      `cbor:"4,keyasint"`
	Body    cbor.RawMessage  `cbor:"5,keyasint"`

	Workload Workload `cbor:"6,keyasint,omitzero"`
}

// cborModes are the two CBOR modes, built once.
var cborModes = sync.OnceValues(func() (cbor.UserBufferEncMode, cbor.DecMode) {
	options := cbor.CoreDetEncOptions()
	options.NilContainers = cbor.NilContainerAsEmpty // else nil and empty would have different encodings
	enc, err := options.UserBufferEncMode()
	if err != nil {
		panic(err) // constant options
	}
	dec, err := cbor.DecOptions{
		DupMapKey:         cbor.DupMapKeyEnforcedAPF,
		IndefLength:       cbor.IndefLengthForbidden,
		TagsMd:            cbor.TagsForbidden,
		ExtraReturnErrors: cbor.ExtraDecErrorUnknownField,
		MaxNestedLevels:   16,
		MaxArrayElements:  MaxCommandBytes,
		MaxMapPairs:       1024,
	}.DecMode()
	if err != nil {
		panic(err) // constant options
	}
	return enc, dec
})

// marshalCanonical encodes in core deterministic form.
func marshalCanonical(v any) ([]byte, error) {
	enc, _ := cborModes()
	var buffer bytes.Buffer
	if err := enc.MarshalToBuffer(v, &buffer); err != nil {
		return nil, err
	}
	return buffer.Bytes(), nil
}

// unmarshalCanonical accepts only the bytes that marshal makes of the same value, so that each
// value has one encoding.
func unmarshalCanonical(data []byte, v any) error {
	enc, dec := cborModes()
	if err := dec.Unmarshal(data, v); err != nil {
		return err
	}
	again := bytes.NewBuffer(make([]byte, 0, len(data)))
	if err := enc.MarshalToBuffer(v, again); err != nil {
		return err
	}
	if !bytes.Equal(data, again.Bytes()) {
		return errors.New("not in core deterministic form")
	}
	return nil
}

// Encode returns a command's bytes: format, kind, CBOR.
func Encode(c Command) ([]byte, error) {
	if c.Body == nil {
		return nil, errors.New("fsm: encode: no body")
	}
	body, err := marshalCanonical(c.Body)
	if err != nil {
		return nil, fmt.Errorf("fsm: encode: %w", err)
	}
	return encodeMessage(c.Body.Kind(), commandMessage{c.Request, c.Time, c.Actor.Who, c.Actor.Node, body, c.Workload})
}

func encodeMessage(kind Kind, m commandMessage) ([]byte, error) {
	enc, _ := cborModes()
	buffer := bytes.NewBuffer(make([]byte, 0, len(m.Body)+128))
	buffer.Write([]byte{EnvelopeFormat, byte(kind)})
	if err := enc.MarshalToBuffer(m, buffer); err != nil {
		return nil, fmt.Errorf("fsm: encode: %w", err)
	}
	if buffer.Len() > MaxCommandBytes {
		return nil, refuse(BadRequest, "command of %d bytes: %d at most", buffer.Len(), MaxCommandBytes)
	}
	return buffer.Bytes(), nil
}

// Decode reverses Encode. It refuses every other encoding of the same command,
// unknown fields, duplicate keys, indefinite lengths, tags, floats and more than
// [MaxCommandBytes] bytes. An unknown format or kind is [ErrUnknownKind].
func Decode(command []byte) (Command, error) {
	c, _, err := decodeCommand(command)
	return c, err
}

// decodeCommand also returns the body's bytes, which are exactly what the body encodes to.
func decodeCommand(command []byte) (Command, []byte, error) {
	m, body, err := decodeMessage(command)
	if err != nil {
		return Command{}, nil, err
	}
	if err := unmarshalCanonical(m.Body, body); err != nil {
		return Command{}, nil, fmt.Errorf("fsm: decode kind %d: %w", command[1], err)
	}
	header := Header{Request: m.Request, Time: m.Time, Actor: Actor{Who: m.Who, Node: m.Node}, Workload: m.Workload}
	return Command{Header: header, Body: body}, m.Body, nil
}

func decodeMessage(command []byte) (commandMessage, Body, error) {
	var m commandMessage
	if len(command) > MaxCommandBytes {
		return m, nil, fmt.Errorf("fsm: decode: %d bytes: %d at most", len(command), MaxCommandBytes)
	}
	if len(command) < 2 {
		return m, nil, errors.New("fsm: decode: truncated")
	}
	body := newBody(Kind(command[1]))
	if command[0] != EnvelopeFormat || body == nil {
		return m, nil, fmt.Errorf("%w (format %d, kind %d)", ErrUnknownKind, command[0], command[1])
	}
	if err := unmarshalCanonical(command[2:], &m); err != nil {
		return m, nil, fmt.Errorf("fsm: decode: %w", err)
	}
	return m, body, nil
}

// IsRecover tells whether an encoded command is a [Recover].
func IsRecover(command []byte) bool { return len(command) > 1 && Kind(command[1]) == KindRecover }

// Stamp gives a command the leader's time, just before the command is appended. It
// replaces an earlier stamp.
func Stamp(command []byte, now time.Time) ([]byte, error) {
	m, _, err := decodeMessage(command)
	if err != nil {
		return nil, err
	}
	m.Time = now.UnixMilli()
	return encodeMessage(Kind(command[1]), m)
}
