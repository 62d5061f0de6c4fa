package client

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"sync"
	"time"
)

// balanceTTL is how long operations with a key are balanced after a node reported that it could not forward one.
// The period restarts whenever two such operations are in flight at the same node.
const balanceTTL = 10 * time.Second

// penaltyTTL is how long the balancer avoids a node after an attempt failed there, or was cancelled as too slow.
const penaltyTTL = 750 * time.Millisecond

// balancer distributes key operations over the nodes. A busy node normally forwards operations to other nodes itself,
// but cannot do so if the key is restricted to specific clients. The node reports that in its response, and the
// balancer then picks the node that is expected to finish first, judging only by this client's own requests.
//
// Each kind of operation is balanced separately. A kind is a route together with a key name (call.latencyKey).
type balancer struct {
	mu     sync.Mutex
	byKind map[string]*balanceState // the kinds that are or have been balanced
}

// balanceState is the balancer's state for one kind of operation.
type balanceState struct {
	until time.Time            // when balancing expires
	nodes map[string]*nodeLoad // by address
}

// nodeLoad is the load that this client has observed at one node, for one kind of operation.
type nodeLoad struct {
	inFlight    int
	serviceTime time.Duration // the moving average for one operation, excluding time queued behind this client's others
	penalty     time.Duration // the assumed service time after failures; 0 if the last attempt succeeded
	failedAt    time.Time     // the time of the last failure
}

// enable turns on balancing for a kind of operation, until balanceTTL has passed.
func (b *balancer) enable(kind string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	state := b.byKind[kind]
	if state == nil {
		if b.byKind == nil || len(b.byKind) == maxTrackedKeys {
			b.byKind = map[string]*balanceState{} // a full map is discarded, to bound memory use
		}
		state = &balanceState{nodes: map[string]*nodeLoad{}}
		b.byKind[kind] = state
	}
	state.until = time.Now().Add(balanceTTL)
}

// order returns the addresses sorted by expected completion time, with ties in random order. If this kind of
// operation is not being balanced, it returns them unchanged, and false.
func (b *balancer) order(kind string, addresses []string) ([]string, bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	state, now := b.byKind[kind], time.Now()
	if state == nil || now.After(state.until) {
		return addresses, false
	}
	cost := func(address string) time.Duration {
		load := state.nodes[address]
		if load == nil || (load.penalty > 0 && load.inFlight == 0 && now.Sub(load.failedAt) >= penaltyTTL) {
			// Try a node first if it is new, or if its penalty has expired. A node that has failed gets this
			// preference only while it is idle, so that requests do not pile up there before one has succeeded.
			return 0
		}
		// The lower bound makes inFlight count even before the first service time has been measured.
		return time.Duration(load.inFlight+1) * max(load.serviceTime, load.penalty, time.Nanosecond)
	}
	addresses = slices.Clone(addresses)
	rand.Shuffle(len(addresses), func(i, j int) { addresses[i], addresses[j] = addresses[j], addresses[i] })
	slices.SortStableFunc(addresses, func(a, b string) int { return cmp.Compare(cost(a), cost(b)) })
	return addresses, true
}

// trackRequest counts an operation as in flight at address. The caller must call done with its result.
func (b *balancer) trackRequest(kind, address string) (done func(took time.Duration, err error)) {
	b.mu.Lock()
	defer b.mu.Unlock()
	state := b.byKind[kind]
	if state == nil {
		return func(time.Duration, error) {}
	}
	load := state.nodes[address]
	if load == nil {
		load = &nodeLoad{}
		state.nodes[address] = load
	}
	load.inFlight++
	queueLen := load.inFlight
	if queueLen > 1 {
		state.until = time.Now().Add(balanceTTL)
	}
	return func(latency time.Duration, err error) {
		b.mu.Lock()
		defer b.mu.Unlock()
		load.inFlight--
		switch {
		case err != nil: // prefer other nodes for a while; consecutive failures double the penalty
			load.penalty = min(max(2*load.serviceTime, 2*load.penalty, latency), time.Hour)
			load.failedAt = time.Now()
		case load.penalty > 0: // discard the sample, which may include the wait for the node to recover
			load.penalty = 0
		default: // move the average a quarter of the way towards the sample
			// Assume that the node served the queueLen operations, including this one, one after another.
			sample := latency / time.Duration(queueLen)
			load.serviceTime += (sample - load.serviceTime) / 4
		}
	}
}
