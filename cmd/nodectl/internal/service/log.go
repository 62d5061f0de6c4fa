package service

import (
	"io"
	"log/slog"
	"sync"
	"time"
)

const (
	// logWriteTimeout is the longest that Write blocks on a slow reader.
	logWriteTimeout = time.Second
	// maxBacklog is the number of buffered bytes at which further lines are dropped.
	maxBacklog = 1 << 20
)

// Log is a writer that keeps a service running when the reader of its log stalls, as a terminal does after Ctrl-S.
// While the reader keeps up, Write returns only after the line is written, so a crash loses nothing. Otherwise lines
// are buffered, and those beyond maxBacklog are dropped and counted. A Log is safe for concurrent use.
type Log struct {
	// Logger reports the number of dropped lines once the reader has caught up. Set it before the first Write.
	Logger *slog.Logger
	out    io.Writer

	mu       sync.Mutex
	backlog  []byte
	dropped  int
	written  chan struct{} // closed when drain has written the backlog; nil if nothing is pending
	deadline time.Time     // when Write stops waiting for written to be closed
}

// NewLog returns a Log that writes to w. Its initial Logger writes to the Log itself, in text format.
func NewLog(w io.Writer) *Log {
	l := &Log{out: w}
	l.Logger = slog.New(NewTextHandler(l, slog.HandlerOptions{}))
	return l
}

// Write implements [io.Writer]. It never fails: a line that cannot be written, for example to a full disk, is lost.
func (l *Log) Write(line []byte) (int, error) {
	l.mu.Lock()
	if len(l.backlog) < maxBacklog {
		l.backlog = append(l.backlog, line...)
	} else {
		l.dropped++
	}
	if l.written == nil {
		// All writes share this deadline until the backlog is empty, so a stalled reader delays the service only once.
		l.written, l.deadline = make(chan struct{}), time.Now().Add(logWriteTimeout)
		go l.drain()
	}
	written, deadline := l.written, l.deadline
	l.mu.Unlock()
	select {
	case <-written:
	case <-time.After(time.Until(deadline)):
	}
	return len(line), nil
}

// drain writes the backlog until it is empty, and then wakes the waiting calls of Write.
func (l *Log) drain() {
	l.mu.Lock()
	for len(l.backlog) > 0 {
		lines := l.backlog
		l.backlog = nil
		l.mu.Unlock()
		_, _ = l.out.Write(lines) // there is nowhere to report an error
		l.mu.Lock()
	}
	close(l.written)
	dropped := l.dropped
	l.written, l.dropped = nil, 0
	l.mu.Unlock()
	if dropped > 0 {
		l.Logger.Warn("log lines were dropped because the program that reads this log is too slow", "lines", dropped)
	}
}
