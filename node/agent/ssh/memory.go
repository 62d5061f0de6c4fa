package ssh

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// The ssh program lists the agent's keys before every login, even one that uses a key file, so a slow cluster delays
// all logins. After these timeouts, the agent stops waiting for the cluster and falls back to the cached list.
const (
	listTimeout       = 4 * time.Second        // long enough for the client to fail over from a hung node
	outageListTimeout = 100 * time.Millisecond // applies while the cluster is known to be unavailable
)

// Memory is a cache of the most recent list of keys, which an agent uses while the cluster is unavailable.
// Agents with the same custodian and prefix can share one. The zero value is ready for use.
type Memory struct {
	mu        sync.Mutex
	cached    []identity
	hasList   bool  // cached holds a response from the cluster, which may be empty
	outageErr error // why the cluster is considered unavailable; nil if it responded last time

	// Requests run concurrently and can complete out of order. They are numbered, so that the outcome of an old
	// request does not override the response to a newer one.
	lastRequest       *listRequest // the most recently started request
	startedCount      uint64       // the number of requests started so far
	respondedSequence uint64       // the sequence number of the newest request to which the cluster has responded
}

// listRequest is a background request for the keys. Its result is in usable and err once done is closed. Each
// identity in usable is a key version, or a certificate for one.
type listRequest struct {
	sequence uint64
	done     chan struct{}
	usable   []identity
	err      error
}

var errListTimeout = errors.New("agent/ssh: the cluster did not respond in time: " + hints.For(cause.ClusterSilent))

// isOutage reports whether err means that the cluster is temporarily unavailable, as opposed to refusing the request.
func isOutage(err error) bool {
	var apiErr *api.Error
	if !errors.As(err, &apiErr) {
		return err != nil
	}
	isRetryable := apiErr.Code.Exit() == api.ExitRetry // for example, the node is sealed or has no quorum
	return isRetryable || apiErr.Code == api.CodeUnavailable || apiErr.Code == api.CodeTimeout
}

// list returns the result of load. If load is too slow or reports an outage, list returns the cached list, or an
// error if there is none. load continues after list has returned, and so detects when the cluster recovers.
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
	// A request that is still pending indicates an outage, unless the cluster has responded to a newer one.
	isUnresponsive := !req.isDone() && req.sequence > m.respondedSequence
	if isUnresponsive && m.outageErr == nil {
		m.outageErr = errListTimeout
	}
	if !m.hasList {
		return nil, cmp.Or(m.outageErr, errListTimeout)
	}
	return m.cached, nil
}

// startLoad runs load in the background. During an outage, it returns the last request instead if that is still
// pending.
//
// timeout fires when the caller should stop waiting. With neither a cached list nor a known outage, the caller has
// nothing to fall back to, so timeout is nil and never fires.
func (m *Memory) startLoad(
	ctx context.Context, load func(context.Context) ([]identity, error),
) (_ *listRequest, timeout <-chan time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	switch {
	case m.outageErr != nil:
		timeout = time.After(outageListTimeout)
	case m.hasList:
		timeout = time.After(listTimeout)
	}
	if m.outageErr != nil && !m.lastRequest.isDone() {
		return m.lastRequest, timeout
	}

	m.startedCount++
	req := &listRequest{sequence: m.startedCount, done: make(chan struct{})}
	m.lastRequest = req
	go func() {
		usable, err := load(ctx)
		m.finishLoad(req, usable, err)
	}()
	return req, timeout
}

// finishLoad completes req with the result of its load, and updates the cache.
func (m *Memory) finishLoad(req *listRequest, usable []identity, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	req.usable, req.err = usable, err
	close(req.done)
	if req.sequence < m.respondedSequence {
		return // the cache already reflects a newer response
	}
	if isOutage(err) {
		m.outageErr = err
		return
	}
	m.cached = usable
	m.hasList = err == nil // a refusal, such as a denied permission, discards the cached list
	m.outageErr = nil
	m.respondedSequence = req.sequence
}

func (r *listRequest) isDone() bool {
	select {
	case <-r.done:
		return true
	default:
		return false
	}
}
