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

// minHedgeDelay is how quickly a node answers a use of a key where nothing is wrong with it or its
// device. It is longer than a node waits for another node to which it passes a use on.
const minHedgeDelay = 150 * time.Millisecond

// maxHedgeDelay is the longest time before the next node is asked too, even where answers take
// longer.
const maxHedgeDelay = 5 * time.Second

// maxTrackedKeys is how many slow keys are remembered. When it is reached, all are forgotten.
const maxTrackedKeys = 10_000

// round is one request on its way from address to address. A request that changes nothing
// also goes to the next address while a node is quiet, and the first answer of either counts.
// So a stopped node delays it only for a moment, and a slow one not at all. A change waits
// until its node has answered or is given up, so that two nodes never make it at the same
// time.
type round struct {
	only *api.Endpoint // see WithMember

	client    *Client
	call      *call
	read      func(io.Reader) error // reads an answer of any length, or nil
	addresses []string
	balanced  bool         // the addresses are in an order for this call alone
	started   int          // how many of addresses were asked
	inFlight  map[int]bool // the addresses that have not ended; true: quiet, so the next one is asked too
	slow      chan int
	outcomes  chan outcome
	// noRetry says that no node is asked twice, even if its connection ends early. A use would count twice
	// against a limit at the same node, but not at the next one. again marks the round that follows
	// if no other node does the use.
	noRetry, again bool
	// parallel says that no address waits for another one.
	parallel bool
	// identify, if set, says which member has answered with a key.
	identify func(ctx context.Context, address string, shown Fingerprint) string
}

// outcome is the result of one address.
type outcome struct {
	index   int // index of the address
	answer  Answer
	body    []byte
	err     error
	latency time.Duration
	server  Fingerprint // only with round.identify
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

// next returns the next outcome, or false when all addresses were asked and have ended.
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

// skipRemaining leaves the remaining addresses out.
func (r *round) skipRemaining() { r.started = len(r.addresses) }

// startNext sends the request to the next address, if there is one. It waits while a node that is
// not quiet works on the request.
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

// prepare returns a function that asks the next address. If that node is quiet, another goroutine calls whenQuiet.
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
		if r.call.usesKey() && r.client.links == nil { // a further node would cost a key in ssh-agent a signature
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

// hedgeDelay is how long a call waits for one node before the next one is asked too. It is
// longer where this key was slow lately, since its type may be slow in every device, and
// where most keys were, since all nodes may be busy.
func (c *Client) hedgeDelay(call *call) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return min(max(minHedgeDelay, 2*c.peakLatency[call.latencyKey], 2*c.meanLatency[call.route.Name]), maxHedgeDelay)
}

// mayTakeLong reports whether a call may take a node so long that the client should know. That is not
// so if such calls were fast lately.
func (c *Client) mayTakeLong(call *call) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	mean := c.meanLatency[call.route.Name]
	return mean == 0 || mean > fastRequestTime || c.peakLatency[call.latencyKey] > 0
}

// recordLatency records how long an answer took. Later answers gradually replace it.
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

// shouldSeekQuorum reports whether a look-up goes on after an answer from an old state. It does not if
// that was in vain a moment ago: while the cluster has no majority, most look-ups take no longer.
func (c *Client) shouldSeekQuorum() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.addresses) > 1 && time.Since(c.noMajorityAt) > 2*c.probeTimeout
}

// recordNoQuorum records that the answer of this address was the best there was.
func (c *Client) recordNoQuorum(address string) {
	c.Prefer(address)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.noMajorityAt = time.Now()
}
