package replog

import (
	"log/slog"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
)

// These constants determine the deadlines of a [rollingDeadlineConn].
const (
	// minBytesPerSecond is the throughput of the slowest link that is supported.
	minBytesPerSecond = 4 << 10
	// maxBufferedBytes is the most data that is assumed to be in the buffers of kernels and proxies,
	// written but not yet delivered.
	maxBufferedBytes = 8 << 20
	// writeChunkSize is the maximum number of bytes that are written under one deadline.
	writeChunkSize = 64 << 10
)

// A StreamProvider supplies the connections between this member and the others, and resolves a
// member's ID to the address to dial.
type StreamProvider interface {
	raft.StreamLayer
	raft.ServerAddressProvider
}

// NewTransport returns a Raft transport that uses the connections from streams. A small request
// fails after timeout. A large one, such as a snapshot or a batch of entries, may take longer as long
// as it makes progress.
func NewTransport(streams StreamProvider, timeout time.Duration, logger *slog.Logger) *raft.NetworkTransport {
	return raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
		Stream:                rollingDeadlineLayer{streams},
		ServerAddressProvider: streams,
		MaxPool:               MaxIdleStreams,
		Timeout:               timeout,
		Logger:                NewRaftLogger(logger),
	})
}

// A rollingDeadlineLayer wraps each outgoing connection in a [rollingDeadlineConn].
type rollingDeadlineLayer struct{ raft.StreamLayer }

// Dial implements [raft.StreamLayer]. Raft has no separate timeout for dialling: timeout is the request
// timeout that was passed to [NewTransport]. It therefore also serves as the base of the connection's
// deadlines.
func (l rollingDeadlineLayer) Dial(addr raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	conn, err := l.StreamLayer.Dial(addr, timeout)
	if err != nil {
		return nil, err
	}
	return &rollingDeadlineConn{Conn: conn, timeout: timeout}, nil
}

// A rollingDeadlineConn is a connection that extends its deadline while a request makes progress.
//
// Raft sets a deadline for a request as a whole. Over a slow link, a large request would miss that
// deadline on every attempt. A rollingDeadlineConn overrides it with a new deadline for each chunk
// of the request, and another for the response.
type rollingDeadlineConn struct {
	net.Conn
	timeout time.Duration // the minimum time that each deadline allows

	// writtenSinceRead counts the bytes written since the last call of Read began, which is normally
	// the part of the current request sent so far. It is atomic because a Raft pipeline reads and
	// writes concurrently.
	writtenSinceRead atomic.Int64
}

// deadlineFor returns the deadline for the next read or write, given the number of bytes of the current
// request that have been written. Those bytes may still be in a buffer on the way, where the sender
// cannot observe their progress. The deadline therefore includes the time that they would need on the
// slowest link.
func (c *rollingDeadlineConn) deadlineFor(written int64) time.Time {
	buffered := min(written, maxBufferedBytes)
	deliveryTime := time.Duration(buffered/minBytesPerSecond) * time.Second
	return time.Now().Add(c.timeout + deliveryTime)
}

// Write writes p in chunks, each with its own deadline.
func (c *rollingDeadlineConn) Write(p []byte) (total int, err error) {
	for chunk := range slices.Chunk(p, writeChunkSize) {
		written := c.writtenSinceRead.Add(int64(len(chunk)))
		if err := c.SetWriteDeadline(c.deadlineFor(written)); err != nil {
			return total, err
		}
		n, err := c.Conn.Write(chunk)
		total += n
		if err != nil {
			return total, err
		}
	}
	return total, nil
}

// Read reads from the connection. The first Read after a Write sets the deadline for the response.
func (c *rollingDeadlineConn) Read(p []byte) (int, error) {
	written := c.writtenSinceRead.Swap(0)
	if written > 0 {
		if err := c.SetReadDeadline(c.deadlineFor(written)); err != nil {
			return 0, err
		}
	}
	return c.Conn.Read(p)
}
