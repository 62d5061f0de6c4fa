package transport

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"time"
)

// On a Raft, peer RPC or gossip connection, the server sends one admission byte after the TLS
// handshake, and the caller waits for that byte before it sends anything.
//
// The byte is needed because a TLS 1.3 client completes its handshake before the server has checked
// the client's certificate. Without it, a rejected caller would send its request and then see a
// broken connection, with no way to tell whether the request had been processed.

// welcomeByte is the admission byte for a caller that has been admitted as a member.
const welcomeByte = 1

// removedByte is the admission byte for a caller that has been removed from the cluster. Without it,
// the caller could not distinguish its removal from a temporary rejection.
const removedByte = 2

// ErrNotAdmitted is returned by a dial if the peer is running and has proven that it holds the
// expected key, but rejected this node or lost the connection before admitting it.
var ErrNotAdmitted = errors.New("the peer did not accept this node's connection")

// ErrRemoved is returned by a dial if the peer reports that this node has been removed from the
// cluster. This is the claim of a single peer, not a proof. ErrRemoved wraps [ErrNotAdmitted].
var ErrRemoved = fmt.Errorf("%w: it reports that this node was removed from the cluster", ErrNotAdmitted)

// writeAdmissionByte sends admission, which is welcomeByte or removedByte, to the caller.
func writeAdmissionByte(conn *tls.Conn, admission byte) error {
	conn.SetWriteDeadline(time.Now().Add(handshakeTimeout))
	_, err := conn.Write([]byte{admission})
	if err != nil {
		return fmt.Errorf("transport: cannot send greeting to peer: %w", err)
	}
	return conn.SetWriteDeadline(time.Time{})
}

// awaitWelcome reads the admission byte, and returns nil if the peer has admitted this node. After
// an error, conn must not be used.
func awaitWelcome(ctx context.Context, conn *tls.Conn) error {
	// Closing the underlying connection interrupts the read when ctx is done.
	stopAutoClose := context.AfterFunc(ctx, func() { conn.NetConn().Close() })
	var admission [1]byte
	_, err := io.ReadFull(conn, admission[:])
	stoppedInTime := stopAutoClose()
	if !stoppedInTime {
		return ctx.Err() // conn is being closed, even if the read succeeded
	}

	if err != nil {
		return fmt.Errorf("%w: %w", ErrNotAdmitted, err)
	}
	if admission[0] == removedByte {
		return ErrRemoved
	}
	if admission[0] != welcomeByte {
		return fmt.Errorf("protocol error: the peer sent the unexpected greeting byte %d", admission[0])
	}
	return nil
}
