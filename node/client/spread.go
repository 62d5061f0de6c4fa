package client

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"sync"
	"time"
)

// balanceTTL is how long the uses of a key are spread after a node could not pass one on, or after two
// were under way at the same time.
const balanceTTL = 10 * time.Second

// penaltyTTL is how long a node gets no use after it failed or was late.
const penaltyTTL = 750 * time.Millisecond

// balancer chooses the nodes for uses that nodes do not pass on to each other, because the key names its
// clients. It knows only what this client does: each use goes to the node that should be done with it
// first.
type balancer struct {
	mu     sync.Mutex
	byKind map[string]*balanceState // by call.latencyKey; only those that are or were spread
}

type balanceState struct {
	until time.Time
	nodes map[string]*nodeLoad // by address
}

type nodeLoad struct {
	inFlight    int
	serviceTime time.Duration // one use, without the wait for earlier ones of this client
	penalty     time.Duration // what a use is expected to take after failures; 0: the last one succeeded
	failedAt    time.Time     // the last failure
}

// begin spreads the uses of a kind for some time.
func (b *balancer) enable(kind string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	state := b.byKind[kind]
	if state == nil {
		if b.byKind == nil || len(b.byKind) == maxTrackedKeys {
			b.byKind = map[string]*balanceState{}
		}
		state = &balanceState{nodes: map[string]*nodeLoad{}}
		b.byKind[kind] = state
	}
	state.until = time.Now().Add(balanceTTL)
}

// order returns the addresses with the best one for the next use first. It returns false if such uses
// are not spread.
func (b *balancer) order(kind string, addresses []string) ([]string, bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	state, now := b.byKind[kind], time.Now()
	if state == nil || now.After(state.until) {
		return addresses, false
	}
	cost := func(address string) time.Duration {
		l := state.nodes[address]
		if l == nil || l.penalty > 0 && l.inFlight == 0 && now.Sub(l.failedAt) >= penaltyTTL {
			return 0 // not tried yet, or not lately
		}
		return time.Duration(l.inFlight+1) * max(l.serviceTime, l.penalty, 1)
	}
	addresses = slices.Clone(addresses)
	rand.Shuffle(len(addresses), func(i, j int) { addresses[i], addresses[j] = addresses[j], addresses[i] })
	slices.SortStableFunc(addresses, func(a, b string) int { return cmp.Compare(cost(a), cost(b)) })
	return addresses, true
}

// ask counts a use that is sent to an address. The caller calls answered when it has ended.
func (b *balancer) trackRequest(kind, address string) (done func(took time.Duration, err error)) {
	b.mu.Lock()
	defer b.mu.Unlock()
	state := b.byKind[kind]
	if state == nil {
		return func(time.Duration, error) {}
	}
	l := state.nodes[address]
	if l == nil {
		l = &nodeLoad{}
		state.nodes[address] = l
	}
	l.inFlight++
	queueLen := l.inFlight
	if queueLen > 1 {
		state.until = time.Now().Add(balanceTTL)
	}
	return func(latency time.Duration, err error) {
		b.mu.Lock()
		defer b.mu.Unlock()
		l.inFlight--
		switch {
		case err != nil: // another node is better for a while
			l.penalty, l.failedAt = min(max(2*l.serviceTime, 2*l.penalty, latency), time.Hour), time.Now()
		case l.penalty > 0: // this use may have waited for the node's return, so its time says nothing
			l.penalty = 0
		default:
			l.serviceTime += (latency/time.Duration(queueLen) - l.serviceTime) / 4
		}
	}
}
