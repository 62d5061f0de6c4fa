package replog

import (
	"log/slog"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
)

const (
	// slowestLink is the rate, in bytes a second, at which written bytes are expected to arrive at least.
	slowestLink = 4 << 10
	// maxBuffered is how many written bytes may still be in the buffers of kernels and proxies.
	maxBuffered = 8 << 20
	// writePiece is how many bytes are written under one deadline.
	writePiece = 64 << 10
)

// Streams connects a member to the others.
type Streams interface {
	raft.StreamLayer
	raft.ServerAddressProvider
}

// NewTransport returns Raft's transport over these streams. timeout limits a short request. A long
// one, such as a snapshot or a batch of entries, takes as long as its bytes keep moving.
func NewTransport(streams Streams, timeout time.Duration, logger *slog.Logger) *raft.NetworkTransport {
	return raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
		Stream: extendingLayer{streams}, ServerAddressProvider: streams, MaxPool: MaxPool, Timeout: timeout, Logger: RaftLogger(logger),
	})
}

// extendingLayer dials streams that extend their deadlines.
type extendingLayer struct{ raft.StreamLayer }

func (l extendingLayer) Dial(to raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	conn, err := l.StreamLayer.Dial(to, timeout)
	if err != nil {
		return nil, err
	}
	return &extendingStream{Conn: conn, timeout: timeout}, nil
}

// extendingStream replaces the deadline that Raft sets for a whole request by one for each piece of
// it, and one for the answer. The sender cannot see bytes move once they are in a buffer, so each
// deadline also leaves them the time to arrive over the slowest link.
type extendingStream struct {
	net.Conn
	timeout time.Duration
	written atomic.Int64 // since the last Read began; a pipeline reads and writes at the same time
}

func (s *extendingStream) deadline(written int64) time.Time {
	return time.Now().Add(s.timeout + time.Duration(min(written, maxBuffered)/slowestLink)*time.Second)
}

func (s *extendingStream) Write(content []byte) (total int, err error) {
	for piece := range slices.Chunk(content, writePiece) {
		if err := s.SetWriteDeadline(s.deadline(s.written.Add(int64(len(piece))))); err != nil {
			return total, err
		}
		n, err := s.Conn.Write(piece)
		if total += n; err != nil {
			return total, err
		}
	}
	return total, nil
}

func (s *extendingStream) Read(into []byte) (int, error) {
	if written := s.written.Swap(0); written > 0 {
		if err := s.SetReadDeadline(s.deadline(written)); err != nil {
			return 0, err
		}
	}
	return s.Conn.Read(into)
}
