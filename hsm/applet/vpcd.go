package applet

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
)

// One-byte control messages from the virtual reader. A message of any other length is a command APDU.
const (
	vpcdOff   = 0
	vpcdOn    = 1
	vpcdReset = 2
	vpcdATR   = 4 // requests the answer to reset (ATR), which identifies the type of card
)

// Chip is a card as a reader sees it. It is implemented by [Card] and by wrappers that inject faults.
type Chip interface {
	Transmit(apdu []byte) []byte
	Reset()
	ATR() []byte
}

// Serve connects the card to a virtual reader: see [Serve].
func (c *Card) Serve(ctx context.Context, conn net.Conn) error { return Serve(ctx, conn, c) }

// Serve connects c to vpcd, the virtual card reader of the vsmartcard project. The caller dials
// conn: port 35963 is the first reader, and 35964 the second. Messages in both directions have a
// two-byte length prefix.
//
// Serve returns nil when the reader closes the connection between messages, and ctx.Err() when ctx
// is done. It resets c and closes conn before it returns.
//
// vpcd does not authenticate connections, so run it in its own network namespace.
func Serve(ctx context.Context, conn net.Conn, c Chip) error {
	stop := context.AfterFunc(ctx, func() { conn.Close() })
	defer stop()
	defer conn.Close()
	defer c.Reset()

	in := withQuickACK(conn)
	for {
		message, err := readMessage(in)
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return fmt.Errorf("applet: virtual reader: %w", err)
		}

		response, hasResponse := handleMessage(c, message)
		switch {
		case ctx.Err() != nil: // the card was removed during the command
			return ctx.Err()
		case !hasResponse:
			continue
		}
		out := binary.BigEndian.AppendUint16(nil, uint16(len(response)))
		if _, err := conn.Write(append(out, response...)); err != nil {
			return fmt.Errorf("applet: virtual reader: %w", err)
		}
	}
}

// handleMessage handles one message from the reader, and reports whether a response must be sent.
func handleMessage(c Chip, message []byte) (response []byte, hasResponse bool) {
	if len(message) != 1 {
		return c.Transmit(message), true
	}
	switch message[0] {
	case vpcdATR:
		return c.ATR(), true
	case vpcdOff, vpcdOn, vpcdReset:
		c.Reset()
		// The chips of package pcsctest observe the power state, so that tests can wait for the reader.
		if observer, ok := c.(interface{ Powered(on bool) }); ok {
			observer.Powered(message[0] != vpcdOff)
		}
	}
	return nil, false
}

func readMessage(r io.Reader) ([]byte, error) {
	var size [2]byte
	if _, err := io.ReadFull(r, size[:]); err != nil {
		return nil, err
	}
	message := make([]byte, binary.BigEndian.Uint16(size[:]))
	if _, err := io.ReadFull(r, message); err != nil {
		return nil, fmt.Errorf("truncated message: %w", io.ErrUnexpectedEOF)
	}
	return message, nil
}
