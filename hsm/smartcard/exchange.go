package smartcard

import (
	"context"
	"errors"
	"fmt"
)

// apdu is a command before it is encoded.
type apdu struct {
	class, instruction, p1, p2 byte
	data                       []byte
	expected                   int  // length of the answer; 0: none, anyLength: all that there is
	createsKey                 bool // ask checks first that the DKEK is complete
	mayBeUnsupported           bool // 6D00 is a valid answer: the card has no such command in its state
	readOnly                   bool // changes nothing in the card
}

// anyLength asks for as much as the card has.
const anyLength = -1

// exchange sends a command in a form that fits, and collects the answer. The error is that of
// the card's carrier; a refusal by the card is in the status.
func (d *Device) exchange(ctx context.Context, a apdu) ([]byte, status, error) {
	fitsShort := len(a.data) <= 255 && a.expected <= 256 && (a.expected != anyLength || d.options.shortLengthsOnly())
	size, limit := 4+3+len(a.data), d.options.Buffer
	if len(a.data) > 0 && a.expected != 0 {
		size += 2
	}
	if d.options.shortLengthsOnly() {
		limit = min(limit, ShortCommand)
	}
	switch {
	case fitsShort:
		return d.roundTrip(ctx, a, apdu.encodeShort)
	case len(a.data) > 255 && ctx.Value(chainsKey{}) != nil:
		return d.sendChained(ctx, a)
	case size <= limit && !d.options.shortLengthsOnly():
		return d.roundTrip(ctx, a, apdu.encodeExtended)
	case len(a.data) <= 255 && a.expected == anyLength: // the answer may come in pieces
		return d.roundTrip(ctx, a, apdu.encodeShort)
	case d.options.Chains:
		return d.sendChained(ctx, a)
	}
	return nil, 0, tooLongError{size, limit}
}

// tooLongError is the error for a command that was not sent, since card or reader take no such command.
type tooLongError struct{ size, limit int }

func (e tooLongError) Error() string {
	return fmt.Sprintf("a command of %d bytes, and the card in its reader takes %d: use another reader, or another device", e.size, e.limit)
}

// encodeShort encodes the command with lengths of one byte.
func (a apdu) encodeShort() []byte {
	out := append(make([]byte, 0, len(a.data)+6), a.class, a.instruction, a.p1, a.p2)
	if len(a.data) > 0 {
		out = append(append(out, byte(len(a.data))), a.data...)
	}
	if a.expected != 0 {
		out = append(out, byte(max(a.expected, 0))) // 0 and 256 both are 00
	}
	return out
}

// encodeExtended encodes the command with lengths of two bytes.
func (a apdu) encodeExtended() []byte {
	out := append(make([]byte, 0, len(a.data)+9), a.class, a.instruction, a.p1, a.p2, 0)
	if len(a.data) > 0 {
		out = append(append(out, byte(len(a.data)>>8), byte(len(a.data))), a.data...)
	}
	if a.expected != 0 {
		n := max(a.expected, 0)
		out = append(out, byte(n>>8), byte(n))
	}
	return out
}

// sendChained sends a command's data in pieces.
func (d *Device) sendChained(ctx context.Context, a apdu) ([]byte, status, error) {
	const chunkSize = 255
	for len(a.data) > chunkSize {
		part := apdu{class: a.class | 0x10, instruction: a.instruction, p1: a.p1, p2: a.p2, data: a.data[:chunkSize]}
		_, word, err := d.roundTrip(ctx, part, apdu.encodeShort)
		d.needsReselect = d.needsReselect || err != nil // the card may have kept a piece, and would add the next one to it
		if err != nil || word != statusOK {
			return nil, word, err
		}
		a.data = a.data[chunkSize:]
	}
	if a.expected > 256 {
		a.expected = 256 // collect fetches the rest
	}
	data, word, err := d.roundTrip(ctx, a, apdu.encodeShort)
	d.needsReselect = d.needsReselect || err != nil
	return data, word, err
}

// errResetMidResponse means that the card executed a command, but was reset before all of its answer was
// fetched. It is not an ErrReset, since the command was sent.
var errResetMidResponse = errors.New("the card was reset before the rest of its answer was fetched")

// roundTrip sends one command in a form, and fetches the rest of a long answer. If the card names
// the right length of its answer (6Cxx), the command is repeated with that length.
func (d *Device) roundTrip(ctx context.Context, a apdu, encode func(apdu) []byte) ([]byte, status, error) {
	data, word, err := d.transmit(ctx, a, encode(a))
	if err == nil && word&0xFF00 == statusWrongLength && a.expected != 0 && len(data) == 0 {
		if a.expected = int(word & 0xFF); a.expected == 0 {
			a.expected = 256
		}
		data, word, err = d.transmit(ctx, a, encode(a))
	}
	for err == nil && word&0xFF00 == statusMore {
		var more []byte
		more, word, err = d.transmit(ctx, apdu{instruction: 0xC0}, []byte{0, 0xC0, 0, 0, byte(word)})
		switch {
		case errors.Is(err, ErrReset): // only this request for more was not sent; the command was
			err = errResetMidResponse
		case err == nil:
			if len(more) == 0 && word&0xFF00 == statusMore || len(data)+len(more) > maxResponse {
				return nil, 0, fmt.Errorf("the card's answer does not end")
			}
			data = concatAndWipe(data, more)
		}
	}
	return data, word, err
}

// concatAndWipe joins two parts of an answer and wipes them, since they may be secret.
func concatAndWipe(a, b []byte) []byte {
	out := append(append(make([]byte, 0, len(a)+len(b)), a...), b...)
	wipe(a)
	wipe(b)
	return out
}

// transmit sends the encoding of a command, and wipes it.
func (d *Device) transmit(ctx context.Context, a apdu, command []byte) ([]byte, status, error) {
	defer wipe(command)
	response, err := d.card.Transmit(ctx, command)
	if err != nil {
		return nil, 0, err
	}
	n := len(response) - 2
	if n < 0 || n > maxResponse {
		return nil, 0, fmt.Errorf("the card's answer has %d bytes", len(response))
	}
	word := status(response[n])<<8 | status(response[n+1])
	if trace, ok := ctx.Value(traceKey{}).(func(Exchange)); ok {
		trace(a.traced(word, n))
	}
	return response[:n], word, nil
}
