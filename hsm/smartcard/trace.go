package smartcard

import (
	"context"
	"fmt"
)

// Exchange describes one command and the card's answer. It has none of their data, and not the length of a PIN.
type Exchange struct {
	// Command has class and instruction in hexadecimal, and the parameters that choose an algorithm, a PIN or a
	// kind of file: "80 68 70", "00 20 81 without data".
	Command        string
	Status         uint16
	Sent, Received int // bytes of data
}

type (
	traceKey  struct{}
	chainsKey struct{}
)

// WithTrace returns a context in which the driver calls note for every command that a card answers.
func WithTrace(ctx context.Context, trace func(Exchange)) context.Context {
	return context.WithValue(ctx, traceKey{}, trace)
}

// WithChains returns a context in which every long command is sent as a chain, to test whether a card accepts that.
func WithChains(ctx context.Context) context.Context {
	return context.WithValue(ctx, chainsKey{}, true)
}

// traceEntry returns what a trace may know of a command.
func (a apdu) traceEntry(word status, received int) Exchange {
	e := Exchange{fmt.Sprintf("%02X %02X", a.class, a.instruction), uint16(word), len(a.data), received}
	switch a.instruction {
	case 0x20, 0x62, 0x68, 0x78:
		e.Command += fmt.Sprintf(" %02X", a.p2)
	case 0x52, 0xB1, 0xD7:
		e.Command += fmt.Sprintf(" %02X", a.p1)
	}
	switch a.instruction {
	case 0x20, 0x24, 0x2C, 0x50: // these carry PINs
		e.Sent = 0
	}
	if len(a.data) == 0 {
		e.Command += " without data"
	}
	return e
}
