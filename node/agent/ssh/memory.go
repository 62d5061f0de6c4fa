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
	listTimeout       = 4 * time.Second        // enough for a client to pass over a node that hangs
	outageListTimeout = 100 * time.Millisecond // while the cluster is known to be away
)

// Memory has the last list of keys, and whether the cluster is away. Agents with the same custodian and
// prefix can share one. The zero value is ready for use.
type Memory struct {
	mu        sync.Mutex
	usable    []identity
	hasList   bool         // usable is a list that the cluster has given
	outageErr error        // nil if the cluster answered last time
	last      *listRequest // the newest one
}

// listRequest is one request for the keys. The other fields are set when done is closed.
type listRequest struct {
	done   chan struct{}
	usable []identity
	err    error
}

var errListTimeout = errors.New("agent/ssh: the cluster does not answer in time")

// isOutage reports whether an error says that the cluster cannot answer now, and not that it refuses.
func isOutage(err error) bool {
	var apiErr *api.Error
	if !errors.As(err, &apiErr) {
		return err != nil
	}
	return apiErr.Code.Exit() == api.ExitRetry || apiErr.Code == api.CodeUnavailable || apiErr.Code == api.CodeTimeout
}

// list returns what load returns, or the last list if the cluster is away. load goes on after list has
// returned, and so finds out when the cluster is back.
func (m *Memory) list(ctx context.Context, load func(context.Context) ([]identity, error)) ([]identity, error) {
	req, timeout := m.startLoad(context.WithoutCancel(ctx), load)
	select {
	case <-req.done:
		if !isOutage(req.err) {
			return req.usable, req.err
		}
	case <-timeout:
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.outageErr == nil && !req.isDone() {
		m.outageErr = errListTimeout
	}
	if !m.hasList {
		return nil, cmp.Or(m.outageErr, errListTimeout)
	}
	return m.usable, nil
}

// startLoad starts a request, but during an outage only one at a time. impatient is nil if there is nothing
// else to answer with.
func (m *Memory) startLoad(ctx context.Context, load func(context.Context) ([]identity, error)) (_ *listRequest, timeout <-chan time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	switch {
	case m.outageErr != nil:
		timeout = time.After(outageListTimeout)
	case m.hasList:
		timeout = time.After(listTimeout)
	}
	if m.outageErr != nil && !m.last.isDone() {
		return m.last, timeout
	}
	req := &listRequest{done: make(chan struct{})}
	m.last = req
	go func() {
		usable, err := load(ctx)
		m.mu.Lock()
		defer m.mu.Unlock()
		req.usable, req.err = usable, err
		close(req.done)
		if isOutage(err) {
			m.outageErr = err
		} else {
			m.usable, m.hasList, m.outageErr = usable, err == nil, nil
		}
	}()
	return req, timeout
}

func (l *listRequest) isDone() bool {
	select {
	case <-l.done:
		return true
	default:
		return false
	}
}
