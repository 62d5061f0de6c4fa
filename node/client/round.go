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

// round is one pass of a request over the client's addresses. Sending the request to one address is an attempt.
//
// A read-only request is hedged: if a node is slow, the request is also sent to the next address, and either node
// may supply the response. A hung node therefore causes only a short delay, and a slow node's work is not discarded.
// A request that changes the cluster's state moves on only after its attempt has ended, so that the client does not
// have two nodes work on it at once. A request with a streamed response is not hedged either.
type round struct {
	onlyMember *api.Endpoint // if set, the only member whose response is accepted; see WithMember

	client     *Client
	call       *call
	readStream func(io.Reader) error // if set, consumes the response as a stream
	addresses  []string
	balanced   bool         // the balancer has ordered the addresses for this call
	nextIndex  int          // the index of the next address to try
	inFlight   map[int]bool // the running attempts, by index; true if the next attempt need not wait for this one
	slow       chan int     // receives the index of an attempt that has become slow
	outcomes   chan outcome
	// noReconnect makes the round move on to the next address after a lost connection, instead of reconnecting. It
	// is set in the first round of a key operation, if there are several addresses. The node may already have counted
	// the operation against the client's limits, and would count a retry again.
	noReconnect bool
	// isSecondRound marks the extra round that a key operation gets if its first round lost a connection and no node
	// performed the operation. The second round does reconnect.
	isSecondRound bool

	// The remaining fields are set only when the client polls the nodes for their member lists.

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
	// probeAnswered is set if the node responded to a liveness probe during the attempt.
	probeAnswered bool
	// The remaining fields are set only on success, and if round.identify is set.
	serverKey Fingerprint // the key that the server presented
	voter     string      // the result of round.identify
}

// wasSilent reports whether the node showed no sign of life for longer than a healthy one needs to respond.
func (o outcome) wasSilent() bool {
	return o.latency >= minHedgeDelay && !o.probeAnswered && o.answer.Node == ""
}

func (c *Client) newRound(call *call, addresses []string, response any, isSecondRound bool) *round {
	r := &round{client: c, call: call, isSecondRound: isSecondRound, addresses: addresses, inFlight: map[int]bool{}}
	if call.usesKey() {
		r.addresses, r.balanced = c.balancer.order(call.latencyKey, r.addresses)
		r.noReconnect = !isSecondRound && len(r.addresses) > 1
	}
	r.readStream, _ = response.(func(io.Reader) error)
	r.slow, r.outcomes = make(chan int, len(r.addresses)), make(chan outcome, len(r.addresses))
	return r
}

// next starts attempts as needed and waits for the next outcome. It returns false when no attempts remain.
func (r *round) next(ctx context.Context) (outcome, bool) {
	for {
		r.startNext(ctx)
		for r.parallel && r.nextIndex < len(r.addresses) {
			r.startNext(ctx)
		}
		if len(r.inFlight) == 0 {
			return outcome{}, false
		}
		select {
		case i := <-r.slow:
			mayHedge := !r.call.route.Changes && r.readStream == nil
			if _, running := r.inFlight[i]; running && mayHedge {
				r.inFlight[i] = true
			}
		case o := <-r.outcomes:
			delete(r.inFlight, o.index)
			return o, true
		}
	}
}

// skipRemaining prevents further attempts. Those in flight continue.
func (r *round) skipRemaining() { r.nextIndex = len(r.addresses) }

// startNext starts an attempt at the next address, if there is one. It does nothing while an attempt that is not
// yet slow is in flight.
func (r *round) startNext(ctx context.Context) {
	for _, nextMayStart := range r.inFlight {
		if !nextMayStart {
			return
		}
	}
	if r.nextIndex < len(r.addresses) {
		runAttempt := r.prepareAttempt(ctx, func() {})
		go runAttempt()
	}
}

// prepareAttempt registers an attempt at the next address, and returns a function that runs the attempt and sends its
// result to r.outcomes. If the node is slow, onSlow is called once, on another goroutine.
func (r *round) prepareAttempt(ctx context.Context, onSlow func()) func() {
	i := r.nextIndex
	r.nextIndex++
	r.inFlight[i] = r.parallel
	markSlow := sync.OnceFunc(func() { r.slow <- i; onSlow() })
	reportToBalancer := func(time.Duration, error) {}
	if r.balanced {
		reportToBalancer = r.client.balancer.trackRequest(r.call.latencyKey, r.addresses[i])
	}
	return func() {
		start := time.Now()
		// An attempt becomes slow when a liveness probe is late or, for a key operation, when hedgeTimer fires.
		hooks := requestHooks{probeLate: markSlow, repeated: i > 0 || r.isSecondRound, noReconnect: r.noReconnect,
			probes: &probeStatus{}, hasAlternative: i+1 < len(r.addresses)}
		// Client.links is non-nil if the client's own key is in ssh-agent. Such a client has no hedge timer, because
		// contacting another node would cost another signature from the agent.
		if r.call.usesKey() && r.client.links == nil {
			// If a busy node cannot forward the operation, the client spreads later ones over the nodes itself.
			hooks.notForwarded = func() { r.client.balancer.enable(r.call.latencyKey) }
			delay := r.client.hedgeDelay(r.call)
			hedgeTimer := time.AfterFunc(delay, markSlow)
			defer hedgeTimer.Stop()
			// A node may announce in a 1xx response how long it will take. Allow it at least twice that time.
			hooks.gotEstimate = func(estimate time.Duration) { hedgeTimer.Reset(max(delay, minHedgeDelay+2*estimate)) }
		}
		if r.identify != nil || r.onlyMember != nil {
			hooks.serverKey = new(Fingerprint)
		}
		answer, body, err := r.client.tryAddress(ctx, r.addresses[i], r.call, r.readStream, hooks)
		if r.onlyMember != nil && (err == nil || errors.As(err, new(*api.Error))) {
			// A server has responded. Discard its response, even a rejection, unless it is the selected member.
			err = cmp.Or(r.checkServer(*hooks.serverKey), err)
		}
		o := outcome{index: i, answer: answer, body: body, err: err, latency: time.Since(start)}
		o.probeAnswered = hooks.probes.answered.Load()
		if hooks.probes.seemsHung(err) {
			r.client.avoid(r.addresses[i])
		}
		reportToBalancer(o.latency, err)
		if r.identify != nil && err == nil {
			o.serverKey = *hooks.serverKey
			o.voter = r.identify(ctx, r.addresses[i], o.serverKey)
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
	return len(c.addresses) > 1 && time.Since(c.noQuorumAt) > 2*c.probeTimeout
}

// recordNoQuorum records that a lookup found no node with a quorum, and prefers the address whose response was used.
func (c *Client) recordNoQuorum(address string) {
	c.Prefer(address)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.noQuorumAt = time.Now()
}
