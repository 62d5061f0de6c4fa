package balance

import (
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
)

const (
	// initialRoundTrip is how long a request to another node and its answer take, until that was measured.
	initialRoundTrip = time.Millisecond
	// pollInterval is how often a node that gets no work is asked for its load.
	pollInterval = 250 * time.Millisecond
	// longWait is from which wait on a device gets no work for so long that it may be free much sooner.
	longWait = time.Second
)

// PeerLoads is what a node knows about the devices of the other nodes: what they said in their answers,
// and what was sent to them since.
type PeerLoads struct {
	mu    sync.Mutex
	nodes map[dkek.NodeID]*peer
}

type peer struct {
	idleAt      time.Time // when the device is expected to have done all that it has to do
	concurrency int
	durations   durationTable
	timeouts    durationTable // by then, the node had not done such work
	roundTrip   time.Duration // of a request and its answer, without the time that the node took

	overdue       measurement // as the node last said
	lastContact   time.Time   // of its last answer, or of the last question for its load
	polling       bool        // that question has not ended
	reportsNoLoad bool        // it has a software device, or an earlier version: its answers have no load
}

// NewPeerLoads returns the others of a node that knows nothing about them yet.
func NewPeerLoads() *PeerLoads { return &PeerLoads{nodes: map[dkek.NodeID]*peer{}} }

func (p *PeerLoads) peerLocked(id dkek.NodeID) *peer {
	n := p.nodes[id]
	if n == nil {
		n = &peer{concurrency: 1, durations: durationTable{}, timeouts: durationTable{}, roundTrip: initialRoundTrip}
		p.nodes[id] = n
	}
	return n
}

// MinDuration returns the shortest time that the work takes in any device: the node's own, which takes
// own, or another one. Zero means that it is not known. A device that was not measured lately is
// expected to be as fast.
func (p *PeerLoads) MinDuration(kind OperationKind, own time.Duration) time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()
	for _, n := range p.nodes {
		if duration, ok := n.durations.lookup(kind, now); ok && (own == 0 || duration < own) {
			own = duration
		}
	}
	return own
}

// Load returns how much a node's device has to do. Takes is fastest if it is not known.
func (p *PeerLoads) Load(id dkek.NodeID, kind OperationKind, fastest time.Duration) Load {
	p.mu.Lock()
	defer p.mu.Unlock()
	n, now := p.peerLocked(id), time.Now()
	l := Load{RoundTrip: n.roundTrip, Wait: max(n.idleAt.Sub(now), 0), Duration: fastest, LastDuration: fastest, Concurrency: n.concurrency}
	if duration, recent := n.durations.lookup(kind, now); recent {
		l.Duration, l.LastDuration, l.Measured = duration, duration, true
	} else if duration > 0 {
		l.LastDuration, l.Measured = duration, true
	}
	if timeout, recent := n.timeouts.lookup(kind, now); recent {
		l.Duration = max(l.Duration, timeout)
	}
	if n.overdue.isRecent(now) {
		l.Overdue = n.overdue.duration
	}
	return l
}

// Concurrency returns how many operations a node's device does at a time.
func (p *PeerLoads) Concurrency(id dkek.NodeID) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.peerLocked(id).concurrency
}

// RecordRequest counts work that is on its way to a node.
func (p *PeerLoads) RecordRequest(id dkek.NodeID, expected time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	n, now := p.peerLocked(id), time.Now()
	if n.idleAt.Before(now) {
		n.idleAt = now
	}
	n.idleAt = n.idleAt.Add(expected / time.Duration(n.concurrency))
}

// RecordResponse takes a node's answer into account. l is what the node said about its device. took is the
// time until the answer, of which the node says that it spent some.
func (p *PeerLoads) RecordResponse(id dkek.NodeID, kind OperationKind, l Load, elapsed, processing time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	n, now := p.peerLocked(id), time.Now()
	n.recordLoad(l, now)
	n.roundTrip += (max(elapsed-processing, 0) - n.roundTrip) / 4
	if l.Duration > 0 {
		n.durations[kind] = measurement{l.Duration, now}
	}
	delete(n.timeouts, kind)
}

func (n *peer) recordLoad(l Load, now time.Time) {
	n.idleAt, n.overdue = now.Add(l.Wait), measurement{l.Overdue, now}
	n.concurrency = min(max(l.Concurrency, 1), maxConcurrency)
	n.lastContact, n.reportsNoLoad = now, l.Concurrency == 0
}

// isAvoided reports whether the node gets no work because of something that may be over: it was late, or
// its device is overdue or has much to do. No answer to a use would then tell of a change.
func (n *peer) isAvoided(now time.Time) bool {
	for _, timeout := range n.timeouts {
		if timeout.isRecent(now) {
			return true
		}
	}
	return n.overdue.duration > 0 && n.overdue.isRecent(now) || n.idleAt.Sub(now) > longWait
}

// TryBeginPoll reports whether a node is to be asked for its load now. The caller must then call EndPoll.
func (p *PeerLoads) TryBeginPoll(id dkek.NodeID) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	n, now := p.peerLocked(id), time.Now()
	if n.polling || n.reportsNoLoad || now.Sub(n.lastContact) < pollInterval || !n.isAvoided(now) {
		return false
	}
	n.polling, n.lastContact = true, now
	return true
}

// EndPoll takes into account what a node said about its load, if it answered. A node that answers
// soon is not late any more. If its device still is, the load says so.
func (p *PeerLoads) EndPoll(id dkek.NodeID, l Load, elapsed time.Duration, responded bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	n := p.peerLocked(id)
	n.polling = false
	if !responded || elapsed > HealthyLatency+n.roundTrip {
		return
	}
	if n.recordLoad(l, time.Now()); !n.reportsNoLoad {
		clear(n.timeouts)
	}
}

// RecordTimeout notes that a node had not answered after some time. It may be slow, or gone. If that happens
// again, the node is expected to take twice as long.
func (p *PeerLoads) RecordTimeout(id dkek.NodeID, kind OperationKind, after time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	n, now := p.peerLocked(id), time.Now()
	last := n.timeouts[kind]
	if last.at.Before(now.Add(-after)) { // otherwise both requests were on their way at the same time
		last.duration *= 2
	}
	n.timeouts[kind] = measurement{max(after, last.duration), now}
}
