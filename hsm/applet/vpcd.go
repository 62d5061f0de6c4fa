package applet

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
)

// Messages of a virtual reader that are not commands. They have one byte.
const (
	vpcdOff   = 0
	vpcdOn    = 1
	vpcdReset = 2
	vpcdATR   = 4
)

// Chip is the reader's view of a card: a *Card, or one with faults.
type Chip interface {
	Transmit(apdu []byte) []byte
	Reset()
	ATR() []byte
}

// Serve connects the card to a virtual reader: see [Serve].
func (c *Card) Serve(ctx context.Context, conn net.Conn) error { return Serve(ctx, conn, c) }

// Serve connects a chip to a virtual reader, vsmartcard's vpcd, over a connection that
// the card has dialled: port 35963 for the first reader, 35964 for the second. Messages
// in both directions have a length of two bytes and then the content. Serve returns nil
// when the reader closes the connection, and the context's error when the context ends.
// It closes the connection then. vpcd does not authenticate anybody: run it in its own
// network namespace.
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
		case ctx.Err() != nil: // the card was removed meanwhile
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

// handleMessage handles a message of the reader, and reports whether it has an answer.
func handleMessage(c Chip, message []byte) (response []byte, hasResponse bool) {
	if len(message) != 1 {
		return c.Transmit(message), true
	}
	switch message[0] {
	case vpcdATR:
		return c.ATR(), true
	case vpcdOff, vpcdOn, vpcdReset:
		c.Reset()
		if observer, ok := c.(interface{ Powered(on bool) }); ok { // pcsctest waits for this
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
		return nil, fmt.Errorf("cut short: %w", io.ErrUnexpectedEOF)
	}
	return message, nil
}
