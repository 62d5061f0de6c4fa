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
	// minBytesPerSecond is the rate, in bytes a second, at which written bytes are expected to arrive at least.
	minBytesPerSecond = 4 << 10
	// maxBufferedBytes is how many written bytes may still be in the buffers of kernels and proxies.
	maxBufferedBytes = 8 << 20
	// writeChunkSize is how many bytes are written under one deadline.
	writeChunkSize = 64 << 10
)

// StreamProvider connects a member to the others.
type StreamProvider interface {
	raft.StreamLayer
	raft.ServerAddressProvider
}

// NewTransport returns Raft's transport over these streams. timeout limits a short request. A long
// one, such as a snapshot or a batch of entries, takes as long as its bytes keep moving.
func NewTransport(streams StreamProvider, timeout time.Duration, logger *slog.Logger) *raft.NetworkTransport {
	return raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
		Stream: rollingDeadlineLayer{streams}, ServerAddressProvider: streams, MaxPool: MaxIdleStreams, Timeout: timeout, Logger: NewRaftLogger(logger),
	})
}

// rollingDeadlineLayer dials streams that extend their deadlines.
type rollingDeadlineLayer struct{ raft.StreamLayer }

func (l rollingDeadlineLayer) Dial(to raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	conn, err := l.StreamLayer.Dial(to, timeout)
	if err != nil {
		return nil, err
	}
	return &rollingDeadlineConn{Conn: conn, timeout: timeout}, nil
}

// rollingDeadlineConn replaces the deadline that Raft sets for a whole request by one for each piece of
// it, and one for the answer. The sender cannot see bytes move once they are in a buffer, so each
// deadline also leaves them the time to arrive over the slowest link.
type rollingDeadlineConn struct {
	net.Conn
	timeout          time.Duration
	writtenSinceRead atomic.Int64 // since the last Read began; a pipeline reads and writes at the same time
}

func (s *rollingDeadlineConn) deadlineFor(written int64) time.Time {
	return time.Now().Add(s.timeout + time.Duration(min(written, maxBufferedBytes)/minBytesPerSecond)*time.Second)
}

func (s *rollingDeadlineConn) Write(content []byte) (total int, err error) {
	for piece := range slices.Chunk(content, writeChunkSize) {
		if err := s.SetWriteDeadline(s.deadlineFor(s.writtenSinceRead.Add(int64(len(piece))))); err != nil {
			return total, err
		}
		n, err := s.Conn.Write(piece)
		if total += n; err != nil {
			return total, err
		}
	}
	return total, nil
}

func (s *rollingDeadlineConn) Read(into []byte) (int, error) {
	if written := s.writtenSinceRead.Swap(0); written > 0 {
		if err := s.SetReadDeadline(s.deadlineFor(written)); err != nil {
			return 0, err
		}
	}
	return s.Conn.Read(into)
}
