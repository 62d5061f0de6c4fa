package client

import (
	"cmp"
	"context"
	"errors"
	"io"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
)

// minHedgeDelay is the time within which a healthy node with a healthy device completes a key operation. It is longer
// than a node waits for another node to which it has forwarded the operation.
const minHedgeDelay = 150 * time.Millisecond

// maxHedgeDelay limits the hedge delay that is derived from past latencies. A node's own estimate can exceed it.
const maxHedgeDelay = 5 * time.Second

// maxTrackedKeys limits the size of Client.peakLatency and balancer.byKind. A map that is full is cleared.
const maxTrackedKeys = 10_000

// round is one pass of a request over the client's addresses.
//
// A read-only request is hedged: if a node is slow, the request is also sent to the next address, and either node
// may supply the response. A hung node therefore causes only a short delay, and a slow node's work is not discarded.
// A change moves on only after its node has responded or been given up, so that the client does not have two nodes
// work on it at once. A request with a streamed response is not hedged either.
type round struct {
	only *api.Endpoint // if set, the only member whose response is accepted; see WithMember

	client    *Client
	call      *call
	read      func(io.Reader) error // if set, consumes the response as a stream
	addresses []string
	balanced  bool         // the balancer has ordered the addresses for this call
	started   int          // the index of the next address to try
	inFlight  map[int]bool // the running attempts, by index; true if the next attempt need not wait for this one
	slow      chan int     // receives the index of an attempt that has become slow
	outcomes  chan outcome
	// noRetry prevents a retry at the same node after a lost connection. A key operation would count twice against
	// a limit at the same node, but not at the next one. again marks the second round, which allows such retries
	// if no other node has performed the operation.
	noRetry, again bool
	// parallel starts the attempts at all addresses at once.
	parallel bool
	// identify, if set, returns the fingerprint of the member that owns the key which a server presented.
	identify func(ctx context.Context, address string, shown Fingerprint) string
}

// outcome is the result of the attempt at one address.
type outcome struct {
	index   int // index of the address
	answer  Answer
	body    []byte
	err     error
	latency time.Duration
	server  Fingerprint // set only on success, and if round.identify is set
	voter   string      // the result of round.identify
}

func (c *Client) newRound(call *call, addresses []string, response any, again bool) *round {
	r := &round{client: c, call: call, again: again, addresses: addresses, inFlight: map[int]bool{}}
	if call.usesKey() {
		r.addresses, r.balanced = c.balancer.order(call.latencyKey, r.addresses)
		r.noRetry = !again && len(r.addresses) > 1
	}
	r.read, _ = response.(func(io.Reader) error)
	r.slow, r.outcomes = make(chan int, len(r.addresses)), make(chan outcome, len(r.addresses))
	return r
}

// next starts attempts as needed and waits for the next outcome. It returns false when no attempts remain.
func (r *round) next(ctx context.Context) (outcome, bool) {
	for {
		r.startNext(ctx)
		for r.parallel && r.started < len(r.addresses) {
			r.startNext(ctx)
		}
		if len(r.inFlight) == 0 {
			return outcome{}, false
		}
		select {
		case i := <-r.slow:
			if _, running := r.inFlight[i]; running && !r.call.route.Changes && r.read == nil {
				r.inFlight[i] = true
			}
		case o := <-r.outcomes:
			delete(r.inFlight, o.index)
			return o, true
		}
	}
}

// skipRemaining prevents further attempts. Those in flight continue.
func (r *round) skipRemaining() { r.started = len(r.addresses) }

// startNext starts an attempt at the next address, if there is one. It does nothing while an attempt that is not
// yet slow is in flight.
func (r *round) startNext(ctx context.Context) {
	for _, slow := range r.inFlight {
		if !slow {
			return
		}
	}
	if r.started < len(r.addresses) {
		go r.prepare(ctx, func() {})()
	}
}

// prepare registers an attempt at the next address, and returns a function that runs the attempt and sends its result
// to r.outcomes. If the node is slow, onSlow is called once, on another goroutine.
func (r *round) prepare(ctx context.Context, onSlow func()) func() {
	i := r.started
	r.started++
	r.inFlight[i] = r.parallel
	markSlow := sync.OnceFunc(func() { r.slow <- i; onSlow() })
	done := func(time.Duration, error) {}
	if r.balanced {
		done = r.client.balancer.trackRequest(r.call.latencyKey, r.addresses[i])
	}
	return func() {
		start, hooks := time.Now(), requestHooks{probeLate: markSlow, repeated: i > 0 || r.again, noRetry: r.noRetry}
		if r.call.usesKey() && r.client.links == nil { // with ssh-agent, hedging would cost another signature
			hooks.notForwarded = func() { r.client.balancer.enable(r.call.latencyKey) }
			delay := r.client.hedgeDelay(r.call)
			hedgeTimer := time.AfterFunc(delay, markSlow)
			defer hedgeTimer.Stop()
			hooks.gotEstimate = func(estimate time.Duration) { hedgeTimer.Reset(max(delay, minHedgeDelay+2*estimate)) }
		}
		if r.identify != nil || r.only != nil {
			hooks.serverKey = new(Fingerprint)
		}
		answer, body, err := r.client.tryAddress(ctx, r.addresses[i], r.call, r.read, hooks)
		if r.only != nil && (err == nil || errors.As(err, new(*api.Error))) {
			err = cmp.Or(r.checkServer(*hooks.serverKey), err)
		}
		o := outcome{index: i, answer: answer, body: body, err: err, latency: time.Since(start)}
		done(o.latency, err)
		if r.identify != nil && err == nil {
			o.server, o.voter = *hooks.serverKey, r.identify(ctx, r.addresses[i], *hooks.serverKey)
		}
		r.outcomes <- o
	}
}

// hedgeDelay returns how long a call waits for one node before it is also sent to the next. The delay is longer if
// this key has recently been slow, since its type may be slow in every device, or if most keys have been slow, since
// all nodes may be busy.
func (c *Client) hedgeDelay(call *call) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return min(max(minHedgeDelay, 2*c.peakLatency[call.latencyKey], 2*c.meanLatency[call.route.Name]), maxHedgeDelay)
}

// mayTakeLong reports whether it is worth requesting a time estimate from the node. That is the case unless
// similar calls have recently been fast.
func (c *Client) mayTakeLong(call *call) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	mean := c.meanLatency[call.route.Name]
	return mean == 0 || mean > fastRequestTime || c.peakLatency[call.latencyKey] > 0
}

// recordLatency updates the statistics that hedgeDelay uses. The mean moves an eighth of the way towards each sample.
// The peak rises at once, decays like the mean, and is deleted when it is too small to affect the hedge delay.
func (c *Client) recordLatency(call *call, latency time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.meanLatency[call.route.Name] += (latency - c.meanLatency[call.route.Name]) / 8
	before := c.peakLatency[call.latencyKey]
	if peak := max(latency, before-(before-latency)/8); peak > minHedgeDelay/2 {
		if len(c.peakLatency) == maxTrackedKeys {
			clear(c.peakLatency)
		}
		c.peakLatency[call.latencyKey] = peak
	} else {
		delete(c.peakLatency, call.latencyKey)
	}
}

// shouldSeekQuorum reports whether a lookup should try other nodes after a possibly stale response. It returns false
// if such a search has just failed, so that most lookups are not delayed while the cluster has no quorum.
func (c *Client) shouldSeekQuorum() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.addresses) > 1 && time.Since(c.noMajorityAt) > 2*c.probeTimeout
}

// recordNoQuorum records that a lookup found no node with a quorum, and prefers the address whose response was used.
func (c *Client) recordNoQuorum(address string) {
	c.Prefer(address)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.noMajorityAt = time.Now()
}
