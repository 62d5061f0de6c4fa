package client

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"sync"
	"time"
)

// spreadFor is how long the uses of a key are spread after a node could not pass one on, or after two
// were under way at the same time.
const spreadFor = 10 * time.Second

// tryAgain is how long a node gets no use after it failed or was late.
const tryAgain = 750 * time.Millisecond

// spread chooses the nodes for uses that nodes do not pass on to each other, because the key names its
// clients. It knows only what this client does: each use goes to the node that should be done with it
// first.
type spread struct {
	mu    sync.Mutex
	works map[string]*work // by call.latencyKey; only those that are or were spread
}

type work struct {
	until time.Time
	nodes map[string]*load // by address
}

type load struct {
	underWay int
	took     time.Duration // one use, without the wait for earlier ones of this client
	late     time.Duration // what a use is expected to take after failures; 0: the last one succeeded
	failed   time.Time     // the last failure
}

// begin spreads the uses of a kind for some time.
func (s *spread) begin(kind string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	w := s.works[kind]
	if w == nil {
		if s.works == nil || len(s.works) == maxSlowest {
			s.works = map[string]*work{}
		}
		w = &work{nodes: map[string]*load{}}
		s.works[kind] = w
	}
	w.until = time.Now().Add(spreadFor)
}

// order returns the addresses with the best one for the next use first. It returns false if such uses
// are not spread.
func (s *spread) order(kind string, addresses []string) ([]string, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	w, now := s.works[kind], time.Now()
	if w == nil || now.After(w.until) {
		return addresses, false
	}
	cost := func(address string) time.Duration {
		l := w.nodes[address]
		if l == nil || l.late > 0 && l.underWay == 0 && now.Sub(l.failed) >= tryAgain {
			return 0 // not tried yet, or not lately
		}
		return time.Duration(l.underWay+1) * max(l.took, l.late, 1)
	}
	addresses = slices.Clone(addresses)
	rand.Shuffle(len(addresses), func(i, j int) { addresses[i], addresses[j] = addresses[j], addresses[i] })
	slices.SortStableFunc(addresses, func(a, b string) int { return cmp.Compare(cost(a), cost(b)) })
	return addresses, true
}

// ask counts a use that is sent to an address. The caller calls answered when it has ended.
func (s *spread) ask(kind, address string) (answered func(took time.Duration, err error)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	w := s.works[kind]
	if w == nil {
		return func(time.Duration, error) {}
	}
	l := w.nodes[address]
	if l == nil {
		l = &load{}
		w.nodes[address] = l
	}
	l.underWay++
	among := l.underWay
	if among > 1 {
		w.until = time.Now().Add(spreadFor)
	}
	return func(took time.Duration, err error) {
		s.mu.Lock()
		defer s.mu.Unlock()
		l.underWay--
		switch {
		case err != nil: // another node is better for a while
			l.late, l.failed = min(max(2*l.took, 2*l.late, took), time.Hour), time.Now()
		case l.late > 0: // this use may have waited for the node's return, so its time says nothing
			l.late = 0
		default:
			l.took += (took/time.Duration(among) - l.took) / 4
		}
	}
}
