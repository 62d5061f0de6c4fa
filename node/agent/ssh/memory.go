package ssh

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
)

// ssh asks for the list before every login, also for one with a key file. These are the times after
// which it gets the last list instead of a new one.
const (
	listPatience = 4 * time.Second        // enough for a client to pass over a node that hangs
	awayPatience = 100 * time.Millisecond // while the cluster is known to be away
)

// Memory has the last list of keys, and whether the cluster is away. Agents with the same custodian and
// prefix can share one. The zero value is ready for use.
type Memory struct {
	mu     sync.Mutex
	usable []identity
	listed bool     // usable is a list that the cluster has given
	away   error    // nil if the cluster answered last time
	last   *loading // the newest one
}

// loading is one request for the keys. The other fields are set when done is closed.
type loading struct {
	done   chan struct{}
	usable []identity
	err    error
}

var errSlow = errors.New("agent/ssh: the cluster does not answer in time")

// isOutage reports whether an error says that the cluster cannot answer now, and not that it refuses.
func isOutage(err error) bool {
	var said *api.Error
	if !errors.As(err, &said) {
		return err != nil
	}
	return said.Code.Exit() == api.ExitRetry || said.Code == api.CodeUnavailable || said.Code == api.CodeTimeout
}

// list returns what load returns, or the last list if the cluster is away. load goes on after list has
// returned, and so finds out when the cluster is back.
func (m *Memory) list(ctx context.Context, load func(context.Context) ([]identity, error)) ([]identity, error) {
	l, impatient := m.begin(context.WithoutCancel(ctx), load)
	select {
	case <-l.done:
		if !isOutage(l.err) {
			return l.usable, l.err
		}
	case <-impatient:
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.away == nil && !l.ended() {
		m.away = errSlow
	}
	if !m.listed {
		return nil, cmp.Or(m.away, errSlow)
	}
	return m.usable, nil
}

// begin starts a request, but during an outage only one at a time. impatient is nil if there is nothing
// else to answer with.
func (m *Memory) begin(ctx context.Context, load func(context.Context) ([]identity, error)) (_ *loading, impatient <-chan time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	switch {
	case m.away != nil:
		impatient = time.After(awayPatience)
	case m.listed:
		impatient = time.After(listPatience)
	}
	if m.away != nil && !m.last.ended() {
		return m.last, impatient
	}
	l := &loading{done: make(chan struct{})}
	m.last = l
	go func() {
		usable, err := load(ctx)
		m.mu.Lock()
		defer m.mu.Unlock()
		l.usable, l.err = usable, err
		close(l.done)
		if isOutage(err) {
			m.away = err
		} else {
			m.usable, m.listed, m.away = usable, err == nil, nil
		}
	}()
	return l, impatient
}

func (l *loading) ended() bool {
	select {
	case <-l.done:
		return true
	default:
		return false
	}
}
