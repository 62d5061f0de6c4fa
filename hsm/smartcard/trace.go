package smartcard

import (
	"context"
	"fmt"
)

// Exchange describes one command and the card's response. It contains neither their data nor the length of a PIN.
type Exchange struct {
	// Command is the class and instruction in hexadecimal, followed by any parameter that selects an algorithm, a PIN
	// or a kind of file. Examples are "80 68 70" and "00 20 81 without data".
	Command        string
	Status         uint16 // the status word of the response
	Sent, Received int    // data lengths in bytes; Sent is 0 for a command that carries a PIN
}

type (
	traceKey  struct{}
	chainsKey struct{}
)

// WithTrace returns a context that makes the driver call trace for every command to which the card responds.
func WithTrace(ctx context.Context, trace func(Exchange)) context.Context {
	return context.WithValue(ctx, traceKey{}, trace)
}

// WithChains returns a context that forces command chaining for commands with more than 255 bytes of data. It is used
// to test whether a card supports chaining.
func WithChains(ctx context.Context) context.Context {
	return context.WithValue(ctx, chainsKey{}, true)
}

// traceEntry describes the command and its response without revealing secrets.
func (a apdu) traceEntry(word status, received int) Exchange {
	e := Exchange{fmt.Sprintf("%02X %02X", a.class, a.instruction), uint16(word), len(a.data), received}
	switch a.instruction {
	case insVerify, insDecipher, insSign, insAES: // P2 selects the PIN or the algorithm
		e.Command += fmt.Sprintf(" %02X", a.p2)
	case insDKEK, insReadBinary, insUpdateBinary: // P1 selects the action or the kind of file
		e.Command += fmt.Sprintf(" %02X", a.p1)
	}
	switch a.instruction {
	case insVerify, insChangePIN, insUnblockPIN, insInitialise: // these carry PINs
		e.Sent = 0
	}
	if len(a.data) == 0 {
		e.Command += " without data"
	}
	return e
}
