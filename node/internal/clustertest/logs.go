package clustertest

import (
	"bytes"
	"encoding/json"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// HasWarning reports whether the node's status has a warning that contains all these words.
func HasWarning(t *testing.T, c *nodetest.Cluster, m *nodetest.Member, words ...string) bool {
	t.Helper()
	c.Eventually("it knows whom to answer", func() bool { _, ok := m.View().Cluster(); return ok })
	status := Decode[api.Status](t, NewBrowser(t, c, c.Operators[0].Key).Get(m, "/v1/status"))
	return slices.ContainsFunc(status.Warnings, func(w string) bool {
		return !slices.ContainsFunc(words, func(word string) bool { return !strings.Contains(w, word) })
	})
}

// LockedBuffer collects the log output of several nodes.
type LockedBuffer struct {
	mu     sync.Mutex
	Buffer bytes.Buffer
}

func (b *LockedBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.Buffer.Write(p)
}

// Bytes returns what was written so far.
func (b *LockedBuffer) Bytes() []byte {
	b.mu.Lock()
	defer b.mu.Unlock()
	return bytes.Clone(b.Buffer.Bytes())
}

// UsageLog is a log in which the lines about uses can be found.
type UsageLog struct {
	LockedBuffer
	T *testing.T
}

// Logger returns a logger that writes to this log.
func (l *UsageLog) Logger(level slog.Level) *slog.Logger {
	return slog.New(slog.NewJSONHandler(l, &slog.HandlerOptions{Level: level}))
}

// UsageLine is one of these lines.
type UsageLine struct {
	Msg, Member, Caller, Name, Fingerprint, Via, Key, Verb, Outcome string

	Count       int
	First, Last time.Time
}

// String returns the line without times, fingerprint and member.
func (u UsageLine) String() string {
	text := u.Caller
	for _, word := range []string{u.Name, u.Key, u.Verb, u.Outcome} {
		if word != "" {
			text += " " + word
		}
	}
	if u.Via != "" {
		text += " via " + u.Via
	}
	return fmt.Sprintf("%s x%d", text, u.Count)
}

// All returns the lines that have this message.
func (l *UsageLog) All(message string) (lines []UsageLine) {
	l.T.Helper()
	for text := range bytes.Lines(l.Bytes()) {
		var u UsageLine
		if err := json.Unmarshal(text, &u); err != nil {
			l.T.Fatalf("%s: %v", text, err)
		}
		if u.Msg == message {
			lines = append(lines, u)
		}
	}
	return lines
}

// Want compares the summaries so far with the expected ones, in order, and then removes them.
func (l *UsageLog) Want(want ...string) {
	l.T.Helper()
	var got []string
	for _, u := range l.All("key uses") {
		got = append(got, u.String())
	}
	if strings.Join(got, "\n") != strings.Join(want, "\n") {
		l.T.Errorf("the log says\n%s\nwant\n%s", strings.Join(got, "\n"), strings.Join(want, "\n"))
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.Buffer.Reset()
}
