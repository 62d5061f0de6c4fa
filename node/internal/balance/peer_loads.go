package balance

import (
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
)

const (
	// initialRoundTrip is the round-trip time that is assumed for a peer before any has been measured.
	initialRoundTrip = time.Millisecond
	// pollInterval is the minimum time between the last contact with a peer and a poll for its load.
	pollInterval = 250 * time.Millisecond
	// longWait is the expected wait above which a peer is polled. Such a peer may receive no work for a long time,
	// although its device may become idle much sooner than expected.
	longWait = time.Second
)

// PeerLoads estimates the load on the devices of the other nodes, from the load that each reported in its last
// response and the requests sent to it since. It is safe for concurrent use.
//
// A peer that appears slow receives no requests, so no response would show that it has recovered. The caller
// therefore polls such a peer for its load, between [PeerLoads.TryBeginPoll] and [PeerLoads.EndPoll].
type PeerLoads struct {
	mu    sync.Mutex
	nodes map[dkek.NodeID]*peer
}

// peer holds the estimates for one other node.
type peer struct {
	idleAt      time.Time     // when the device is expected to be able to start a new operation
	concurrency int           // how many operations the device can run at once; at least 1
	durations   durationTable // how long each kind of operation takes, as last reported
	timeouts    durationTable // lower bounds on the durations, assumed after requests timed out
	roundTrip   time.Duration // moving average, excluding the peer's processing time

	overdue       measurement // how far the peer's running operations were behind schedule, as last reported
	lastContact   time.Time   // the time of the last response or poll
	polling       bool        // a poll is in progress
	reportsNoLoad bool        // its responses contain no load, because it has a software device
}

// NewPeerLoads returns an empty PeerLoads.
func NewPeerLoads() *PeerLoads { return &PeerLoads{nodes: map[dkek.NodeID]*peer{}} }

// peerLocked returns the entry for a node, creating it if necessary. The caller must hold p.mu.
func (p *PeerLoads) peerLocked(id dkek.NodeID) *peer {
	n := p.nodes[id]
	if n == nil {
		n = &peer{concurrency: 1, durations: durationTable{}, timeouts: durationTable{}, roundTrip: initialRoundTrip}
		p.nodes[id] = n
	}
	return n
}

// MinDuration returns the shortest recently measured duration of an operation in any device. local is the duration
// in this node's device. For both local and the result, zero means unknown.
func (p *PeerLoads) MinDuration(kind OperationKind, local time.Duration) time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()
	shortest := local
	for _, n := range p.nodes {
		if duration, recent := n.durations.lookup(kind, now); recent && (shortest == 0 || duration < shortest) {
			shortest = duration
		}
	}
	return shortest
}

// Load returns the estimated load on a peer's device. A device without a recent measurement is assumed to take
// fastest, the result of [PeerLoads.MinDuration]. A recent timeout can raise the estimate.
func (p *PeerLoads) Load(id dkek.NodeID, kind OperationKind, fastest time.Duration) Load {
	p.mu.Lock()
	defer p.mu.Unlock()
	n, now := p.peerLocked(id), time.Now()
	l := Load{RoundTrip: n.roundTrip, Wait: max(n.idleAt.Sub(now), 0), Duration: fastest, LastDuration: fastest,
		Concurrency: n.concurrency}
	if duration, recent := n.durations.lookup(kind, now); recent {
		l.Duration, l.LastDuration, l.Measured = duration, duration, true
	} else if duration > 0 { // the measurement has expired, so it does not replace the assumed Duration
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

// Concurrency returns the concurrency limit of a peer's device, or 1 if it is unknown.
func (p *PeerLoads) Concurrency(id dkek.NodeID) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.peerLocked(id).concurrency
}

// RecordRequest adds an operation with the given expected duration to a peer's pending work.
func (p *PeerLoads) RecordRequest(id dkek.NodeID, expected time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	n, now := p.peerLocked(id), time.Now()
	if n.idleAt.Before(now) {
		n.idleAt = now
	}
	n.idleAt = n.idleAt.Add(expected / time.Duration(n.concurrency))
}

// RecordResponse updates the estimates from a peer's response, which reported the load l. elapsed is the time from
// request to response, and processing is the part of it that the peer reports having spent itself.
func (p *PeerLoads) RecordResponse(id dkek.NodeID, kind OperationKind, l Load, elapsed, processing time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	n, now := p.peerLocked(id), time.Now()
	n.recordLoad(l, now)
	roundTrip := max(elapsed-processing, 0)
	n.roundTrip += (roundTrip - n.roundTrip) / 4 // the newest sample has a weight of 1/4
	if l.Duration > 0 {
		n.durations[kind] = measurement{l.Duration, now}
	}
	delete(n.timeouts, kind)
}

func (n *peer) recordLoad(l Load, now time.Time) {
	n.idleAt = now.Add(l.Wait)
	n.overdue = measurement{l.Overdue, now}
	n.concurrency = min(max(l.Concurrency, 1), maxConcurrency)
	n.lastContact = now
	n.reportsNoLoad = l.Concurrency == 0 // a reported load has a concurrency of at least 1
}

// isAvoided reports whether the peer is probably receiving no work because of a condition that may have passed: a
// timeout, an overdue device or a long queue. Without work it sends no responses, so only a poll shows its recovery.
func (n *peer) isAvoided(now time.Time) bool {
	for _, timeout := range n.timeouts {
		if timeout.isRecent(now) {
			return true
		}
	}
	return (n.overdue.duration > 0 && n.overdue.isRecent(now)) || n.idleAt.Sub(now) > longWait
}

// TryBeginPoll reports whether the caller should poll a peer for its load now. If so, it marks the poll as in
// progress, and the caller must call EndPoll.
func (p *PeerLoads) TryBeginPoll(id dkek.NodeID) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	n, now := p.peerLocked(id), time.Now()
	canPoll := !n.polling && !n.reportsNoLoad && now.Sub(n.lastContact) >= pollInterval
	if !canPoll || !n.isAvoided(now) {
		return false
	}
	n.polling, n.lastContact = true, now
	return true
}

// EndPoll records the result of a poll. A missing or slow response leaves the estimates unchanged. A prompt response
// that contains a load clears the peer's timeouts: if its device is still slow, the load shows that.
func (p *PeerLoads) EndPoll(id dkek.NodeID, l Load, elapsed time.Duration, responded bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	n := p.peerLocked(id)
	n.polling = false
	if !responded || elapsed > HealthyLatency+n.roundTrip {
		return
	}
	n.recordLoad(l, time.Now())
	if !n.reportsNoLoad {
		clear(n.timeouts)
	}
}

// RecordTimeout records that a peer has not responded after the given time, because it is slow or down. The
// operation is then assumed to take at least that long there, and each further timeout doubles the estimate.
func (p *PeerLoads) RecordTimeout(id dkek.NodeID, kind OperationKind, after time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	n, now := p.peerLocked(id), time.Now()
	last := n.timeouts[kind]
	// Double the estimate only if this request was sent after the previous timeout. Requests that were in flight
	// together thus count as one timeout.
	if sentAt := now.Add(-after); last.at.Before(sentAt) {
		last.duration *= 2
	}
	n.timeouts[kind] = measurement{max(after, last.duration), now}
}
