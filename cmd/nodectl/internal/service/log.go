package service

import (
	"io"
	"log/slog"
	"sync"
	"time"
)

const (
	// logWriteTimeout is how long a line waits for the reader of the log.
	logWriteTimeout = time.Second
	// maxBacklog is how many bytes are kept for a reader that does not read.
	maxBacklog = 1 << 20
)

// Log is a writer that does not stop a service when its reader stops, as a terminal does after ctrl-S.
// While the reader keeps up, a line is written when Write returns, so that a crash loses none. Otherwise
// lines are kept, and those beyond maxBacklog are dropped and counted. It is safe for concurrent use.
type Log struct {
	// Logger is told how many lines were dropped, when the reader is back. Set it before the first Write.
	Logger *slog.Logger
	out    io.Writer

	mu       sync.Mutex
	backlog  []byte
	dropped  int
	written  chan struct{} // closed when the backlog is written; nil if there is none
	deadline time.Time     // from then on, Write does not wait for that
}

// NewLog returns a log that writes to w. Its Logger writes text.
func NewLog(w io.Writer) *Log {
	l := &Log{out: w}
	l.Logger = slog.New(slog.NewTextHandler(l, nil))
	return l
}

// Write never fails: a line that cannot be written, as on a full disk, is lost.
func (l *Log) Write(line []byte) (int, error) {
	l.mu.Lock()
	if len(l.backlog) < maxBacklog {
		l.backlog = append(l.backlog, line...)
	} else {
		l.dropped++
	}
	if l.written == nil {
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

func (l *Log) drain() {
	l.mu.Lock()
	for len(l.backlog) > 0 {
		lines := l.backlog
		l.backlog = nil
		l.mu.Unlock()
		_, _ = l.out.Write(lines) // there is nobody to tell
		l.mu.Lock()
	}
	close(l.written)
	dropped := l.dropped
	l.written, l.dropped = nil, 0
	l.mu.Unlock()
	if dropped > 0 {
		l.Logger.Warn("the reader of this log did not keep up: lines were dropped", "lines", dropped)
	}
}
