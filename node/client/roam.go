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

// soon is how quickly a node answers a use of a key where nothing is wrong with it or its
// device. It is longer than a node waits for another node to which it passes a use on.
const soon = 150 * time.Millisecond

// longest is the longest time before the next node is asked too, even where answers take
// longer.
const longest = 5 * time.Second

// maxSlowest is how many slow keys are remembered. When it is reached, all are forgotten.
const maxSlowest = 10_000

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
	spread    bool         // the addresses are in an order for this call alone
	asked     int          // how many of addresses were asked
	waiting   map[int]bool // the addresses that have not ended; true: quiet, so the next one is asked too
	quiet     chan int
	ended     chan outcome
	// once says that no node is asked twice, even if its connection ends early. A use would count twice
	// against a limit at the same node, but not at the next one. again marks the round that follows
	// if no other node does the use.
	once, again bool
	// atOnce says that no address waits for another one.
	atOnce bool
	// identify, if set, says which member has answered with a key.
	identify func(ctx context.Context, address string, shown Fingerprint) string
}

// outcome is the result of one address.
type outcome struct {
	of     int // index of the address
	answer Answer
	body   []byte
	err    error
	took   time.Duration
	server Fingerprint // only with round.identify
	voter  string      // the result of round.identify
}

func (c *Client) newRound(call *call, addresses []string, response any, again bool) *round {
	r := &round{client: c, call: call, again: again, addresses: addresses, waiting: map[int]bool{}}
	if call.usesKey() {
		r.addresses, r.spread = c.spread.order(call.latencyKey, r.addresses)
		r.once = !again && len(r.addresses) > 1
	}
	r.read, _ = response.(func(io.Reader) error)
	r.quiet, r.ended = make(chan int, len(r.addresses)), make(chan outcome, len(r.addresses))
	return r
}

// next returns the next outcome, or false when all addresses were asked and have ended.
func (r *round) next(ctx context.Context) (outcome, bool) {
	for {
		r.ask(ctx)
		for r.atOnce && r.asked < len(r.addresses) {
			r.ask(ctx)
		}
		if len(r.waiting) == 0 {
			return outcome{}, false
		}
		select {
		case i := <-r.quiet:
			if _, waits := r.waiting[i]; waits && !r.call.route.Changes && r.read == nil {
				r.waiting[i] = true
			}
		case o := <-r.ended:
			delete(r.waiting, o.of)
			return o, true
		}
	}
}

// askNoMore leaves the remaining addresses out.
func (r *round) askNoMore() { r.asked = len(r.addresses) }

// ask sends the request to the next address, if there is one. It waits while a node that is
// not quiet works on the request.
func (r *round) ask(ctx context.Context) {
	for _, quiet := range r.waiting {
		if !quiet {
			return
		}
	}
	if r.asked < len(r.addresses) {
		go r.prepare(ctx, func() {})()
	}
}

// prepare returns a function that asks the next address. If that node is quiet, another goroutine calls whenQuiet.
func (r *round) prepare(ctx context.Context, whenQuiet func()) func() {
	i := r.asked
	r.asked++
	r.waiting[i] = r.atOnce
	quiet := sync.OnceFunc(func() { r.quiet <- i; whenQuiet() })
	answered := func(time.Duration, error) {}
	if r.spread {
		answered = r.client.spread.ask(r.call.latencyKey, r.addresses[i])
	}
	return func() {
		began, w := time.Now(), requestHooks{probeLate: quiet, repeated: i > 0 || r.again, noRetry: r.once}
		if r.call.usesKey() && r.client.links == nil { // a further node would cost a key in ssh-agent a signature
			w.notForwarded = func() { r.client.spread.begin(r.call.latencyKey) }
			delay := r.client.hedgeDelay(r.call)
			late := time.AfterFunc(delay, quiet)
			defer late.Stop()
			w.gotEstimate = func(takes time.Duration) { late.Reset(max(delay, soon+2*takes)) }
		}
		if r.identify != nil || r.only != nil {
			w.serverKey = new(Fingerprint)
		}
		answer, body, err := r.client.try(ctx, r.addresses[i], r.call, r.read, w)
		if r.only != nil && (err == nil || errors.As(err, new(*api.Error))) {
			err = cmp.Or(r.checkServer(*w.serverKey), err)
		}
		o := outcome{of: i, answer: answer, body: body, err: err, took: time.Since(began)}
		answered(o.took, err)
		if r.identify != nil && err == nil {
			o.server, o.voter = *w.serverKey, r.identify(ctx, r.addresses[i], *w.serverKey)
		}
		r.ended <- o
	}
}

// hedgeDelay is how long a call waits for one node before the next one is asked too. It is
// longer where this key was slow lately, since its type may be slow in every device, and
// where most keys were, since all nodes may be busy.
func (c *Client) hedgeDelay(call *call) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return min(max(soon, 2*c.peakLatency[call.latencyKey], 2*c.meanLatency[call.route.Name]), longest)
}

// mayTakeLong reports whether a call may take a node so long that the client should know. That is not
// so if such calls were fast lately.
func (c *Client) mayTakeLong(call *call) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	usual := c.meanLatency[call.route.Name]
	return usual == 0 || usual > fastRequestTime || c.peakLatency[call.latencyKey] > 0
}

// took records how long an answer took. Later answers gradually replace it.
func (c *Client) took(call *call, took time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.meanLatency[call.route.Name] += (took - c.meanLatency[call.route.Name]) / 8
	before := c.peakLatency[call.latencyKey]
	if now := max(took, before-(before-took)/8); now > soon/2 {
		if len(c.peakLatency) == maxSlowest {
			clear(c.peakLatency)
		}
		c.peakLatency[call.latencyKey] = now
	} else {
		delete(c.peakLatency, call.latencyKey)
	}
}

// seeksMajority reports whether a look-up goes on after an answer from an old state. It does not if
// that was in vain a moment ago: while the cluster has no majority, most look-ups take no longer.
func (c *Client) seeksMajority() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.addresses) > 1 && time.Since(c.noMajorityAt) > 2*c.probeTimeout
}

// foundNoMajority records that the answer of this address was the best there was.
func (c *Client) foundNoMajority(address string) {
	c.Prefer(address)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.noMajorityAt = time.Now()
}
