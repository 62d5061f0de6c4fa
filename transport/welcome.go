package transport

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"time"
)

// welcomeByte is the first byte on a member's connection. The side that was dialled sends it when
// it has admitted the caller. In TLS 1.3 the caller's handshake ends before the other side has
// checked the caller's key. Without this byte, the caller would send something, and then take the
// refusal for a broken connection.
const welcomeByte = 1

// removedByte is sent instead of welcomeByte to a member that was removed. Otherwise that member
// would try again for ever.
const removedByte = 2

// ErrNotAdmitted: the peer runs, under the key that was asked for, and closed the
// connection without a welcome.
var ErrNotAdmitted = errors.New("the peer did not let this node in")

// ErrRemoved: the peer says that this node was removed. Only this one peer says so.
var ErrRemoved = fmt.Errorf("%w: it says that this node was removed", ErrNotAdmitted)

func writeAdmissionByte(conn *tls.Conn, first byte) error {
	conn.SetWriteDeadline(time.Now().Add(handshakeTimeout))
	_, err := conn.Write([]byte{first})
	if err != nil {
		return fmt.Errorf("transport: welcome: %w", err)
	}
	return conn.SetWriteDeadline(time.Time{})
}

// awaitWelcome returns when the peer has admitted this node. After an error conn
// is of no use.
func awaitWelcome(ctx context.Context, conn *tls.Conn) error {
	stop := context.AfterFunc(ctx, func() { conn.NetConn().Close() })
	var first [1]byte
	_, err := io.ReadFull(conn, first[:])
	if !stop() {
		return ctx.Err()
	}
	if err != nil {
		return fmt.Errorf("%w: %w", ErrNotAdmitted, err)
	}
	if first[0] == removedByte {
		return ErrRemoved
	}
	if first[0] != welcomeByte {
		return fmt.Errorf("the peer began with byte %d", first[0])
	}
	return nil
}
