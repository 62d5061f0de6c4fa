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
	makesKey                   bool // ask checks first that the DKEK is complete
	mayLack                    bool // 6D00 is a valid answer: the card has no such command in its state
	onlyUses                   bool // changes nothing in the card
}

// anyLength asks for as much as the card has.
const anyLength = -1

// exchange sends a command in a form that fits, and collects the answer. The error is that of
// the card's carrier; a refusal by the card is in the status.
func (d *Device) exchange(ctx context.Context, a apdu) ([]byte, status, error) {
	short := len(a.data) <= 255 && a.expected <= 256 && (a.expected != anyLength || d.options.short())
	size, limit := 4+3+len(a.data), d.options.Buffer
	if len(a.data) > 0 && a.expected != 0 {
		size += 2
	}
	if d.options.short() {
		limit = min(limit, ShortCommand)
	}
	switch {
	case short:
		return d.collect(ctx, a, apdu.short)
	case len(a.data) > 255 && ctx.Value(chainsKey{}) != nil:
		return d.chain(ctx, a)
	case size <= limit && !d.options.short():
		return d.collect(ctx, a, apdu.extended)
	case len(a.data) <= 255 && a.expected == anyLength: // the answer may come in pieces
		return d.collect(ctx, a, apdu.short)
	case d.options.Chains:
		return d.chain(ctx, a)
	}
	return nil, 0, tooLong{size, limit}
}

// tooLong is the error for a command that was not sent, since card or reader take no such command.
type tooLong struct{ size, limit int }

func (e tooLong) Error() string {
	return fmt.Sprintf("a command of %d bytes, and the card in its reader takes %d: use another reader, or another device", e.size, e.limit)
}

// short encodes the command with lengths of one byte.
func (a apdu) short() []byte {
	out := append(make([]byte, 0, len(a.data)+6), a.class, a.instruction, a.p1, a.p2)
	if len(a.data) > 0 {
		out = append(append(out, byte(len(a.data))), a.data...)
	}
	if a.expected != 0 {
		out = append(out, byte(max(a.expected, 0))) // 0 and 256 both are 00
	}
	return out
}

// extended encodes the command with lengths of two bytes.
func (a apdu) extended() []byte {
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

// chain sends a command's data in pieces.
func (d *Device) chain(ctx context.Context, a apdu) ([]byte, status, error) {
	const piece = 255
	for len(a.data) > piece {
		part := apdu{class: a.class | 0x10, instruction: a.instruction, p1: a.p1, p2: a.p2, data: a.data[:piece]}
		_, word, err := d.collect(ctx, part, apdu.short)
		d.lost = d.lost || err != nil // the card may have kept a piece, and would add the next one to it
		if err != nil || word != statusOK {
			return nil, word, err
		}
		a.data = a.data[piece:]
	}
	if a.expected > 256 {
		a.expected = 256 // collect fetches the rest
	}
	data, word, err := d.collect(ctx, a, apdu.short)
	d.lost = d.lost || err != nil
	return data, word, err
}

// errCutOff means that the card executed a command, but was reset before all of its answer was
// fetched. It is not an ErrReset, since the command was sent.
var errCutOff = errors.New("the card was reset before the rest of its answer was fetched")

// collect sends one command in a form, and fetches the rest of a long answer. If the card names
// the right length of its answer (6Cxx), the command is repeated with that length.
func (d *Device) collect(ctx context.Context, a apdu, form func(apdu) []byte) ([]byte, status, error) {
	data, word, err := d.once(ctx, a, form(a))
	if err == nil && word&0xFF00 == statusWrongLength && a.expected != 0 && len(data) == 0 {
		if a.expected = int(word & 0xFF); a.expected == 0 {
			a.expected = 256
		}
		data, word, err = d.once(ctx, a, form(a))
	}
	for err == nil && word&0xFF00 == statusMore {
		var more []byte
		more, word, err = d.once(ctx, apdu{instruction: 0xC0}, []byte{0, 0xC0, 0, 0, byte(word)})
		switch {
		case errors.Is(err, ErrReset): // only this request for more was not sent; the command was
			err = errCutOff
		case err == nil:
			if len(more) == 0 && word&0xFF00 == statusMore || len(data)+len(more) > maxAnswer {
				return nil, 0, fmt.Errorf("the card's answer does not end")
			}
			data = join(data, more)
		}
	}
	return data, word, err
}

// join joins two parts of an answer and wipes them, since they may be secret.
func join(a, b []byte) []byte {
	out := append(append(make([]byte, 0, len(a)+len(b)), a...), b...)
	wipe(a)
	wipe(b)
	return out
}

// once sends the encoding of a command, and wipes it.
func (d *Device) once(ctx context.Context, a apdu, command []byte) ([]byte, status, error) {
	defer wipe(command)
	answer, err := d.card.Transmit(ctx, command)
	if err != nil {
		return nil, 0, err
	}
	n := len(answer) - 2
	if n < 0 || n > maxAnswer {
		return nil, 0, fmt.Errorf("the card's answer has %d bytes", len(answer))
	}
	word := status(answer[n])<<8 | status(answer[n+1])
	if note, ok := ctx.Value(traceKey{}).(func(Exchange)); ok {
		note(a.traced(word, n))
	}
	return answer[:n], word, nil
}
