package balance

import (
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
)

const (
	// firstRoundTrip is how long a request to another node and its answer take, until that was measured.
	firstRoundTrip = time.Millisecond
	// askEvery is how often a node that gets no work is asked for its load.
	askEvery = 250 * time.Millisecond
	// longWait is from which wait on a device gets no work for so long that it may be free much sooner.
	longWait = time.Second
)

// PeerLoads is what a node knows about the devices of the other nodes: what they said in their answers,
// and what was sent to them since.
type PeerLoads struct {
	mu    sync.Mutex
	nodes map[dkek.NodeID]*other
}

type other struct {
	free      time.Time // when the device is expected to have done all that it has to do
	width     int
	times     times
	late      times         // by then, the node had not done such work
	roundTrip time.Duration // of a request and its answer, without the time that the node took

	overdue  measured  // as the node last said
	contact  time.Time // of its last answer, or of the last question for its load
	asking   bool      // that question has not ended
	tellsNot bool      // it has a software device, or an earlier version: its answers have no load
}

// NewPeerLoads returns the others of a node that knows nothing about them yet.
func NewPeerLoads() *PeerLoads { return &PeerLoads{nodes: map[dkek.NodeID]*other{}} }

func (o *PeerLoads) node(id dkek.NodeID) *other {
	n := o.nodes[id]
	if n == nil {
		n = &other{width: 1, times: times{}, late: times{}, roundTrip: firstRoundTrip}
		o.nodes[id] = n
	}
	return n
}

// MinDuration returns the shortest time that the work takes in any device: the node's own, which takes
// own, or another one. Zero means that it is not known. A device that was not measured lately is
// expected to be as fast.
func (o *PeerLoads) MinDuration(w OperationKind, own time.Duration) time.Duration {
	o.mu.Lock()
	defer o.mu.Unlock()
	now := time.Now()
	for _, n := range o.nodes {
		if took, ok := n.times.of(w, now); ok && (own == 0 || took < own) {
			own = took
		}
	}
	return own
}

// Load returns how much a node's device has to do. Takes is fastest if it is not known.
func (o *PeerLoads) Load(id dkek.NodeID, w OperationKind, fastest time.Duration) Load {
	o.mu.Lock()
	defer o.mu.Unlock()
	n, now := o.node(id), time.Now()
	l := Load{RoundTrip: n.roundTrip, Wait: max(n.free.Sub(now), 0), Duration: fastest, LastDuration: fastest, Concurrency: n.width}
	if took, recent := n.times.of(w, now); recent {
		l.Duration, l.LastDuration, l.Measured = took, took, true
	} else if took > 0 {
		l.LastDuration, l.Measured = took, true
	}
	if late, recent := n.late.of(w, now); recent {
		l.Duration = max(l.Duration, late)
	}
	if n.overdue.recent(now) {
		l.Overdue = n.overdue.took
	}
	return l
}

// Concurrency returns how many operations a node's device does at a time.
func (o *PeerLoads) Concurrency(id dkek.NodeID) int {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.node(id).width
}

// RecordRequest counts work that is on its way to a node.
func (o *PeerLoads) RecordRequest(id dkek.NodeID, takes time.Duration) {
	o.mu.Lock()
	defer o.mu.Unlock()
	n, now := o.node(id), time.Now()
	if n.free.Before(now) {
		n.free = now
	}
	n.free = n.free.Add(takes / time.Duration(n.width))
}

// RecordResponse takes a node's answer into account. l is what the node said about its device. took is the
// time until the answer, of which the node says that it spent some.
func (o *PeerLoads) RecordResponse(id dkek.NodeID, w OperationKind, l Load, took, spent time.Duration) {
	o.mu.Lock()
	defer o.mu.Unlock()
	n, now := o.node(id), time.Now()
	n.said(l, now)
	n.roundTrip += (max(took-spent, 0) - n.roundTrip) / 4
	if l.Duration > 0 {
		n.times[w] = measured{l.Duration, now}
	}
	delete(n.late, w)
}

func (n *other) said(l Load, now time.Time) {
	n.free, n.overdue = now.Add(l.Wait), measured{l.Overdue, now}
	n.width = min(max(l.Concurrency, 1), maxWidth)
	n.contact, n.tellsNot = now, l.Concurrency == 0
}

// avoided reports whether the node gets no work because of something that may be over: it was late, or
// its device is overdue or has much to do. No answer to a use would then tell of a change.
func (n *other) avoided(now time.Time) bool {
	for _, late := range n.late {
		if late.recent(now) {
			return true
		}
	}
	return n.overdue.took > 0 && n.overdue.recent(now) || n.free.Sub(now) > longWait
}

// TryBeginPoll reports whether a node is to be asked for its load now. The caller must then call EndPoll.
func (o *PeerLoads) TryBeginPoll(id dkek.NodeID) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	n, now := o.node(id), time.Now()
	if n.asking || n.tellsNot || now.Sub(n.contact) < askEvery || !n.avoided(now) {
		return false
	}
	n.asking, n.contact = true, now
	return true
}

// EndPoll takes into account what a node said about its load, if it answered. A node that answers
// soon is not late any more. If its device still is, the load says so.
func (o *PeerLoads) EndPoll(id dkek.NodeID, l Load, took time.Duration, answered bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	n := o.node(id)
	n.asking = false
	if !answered || took > HealthyLatency+n.roundTrip {
		return
	}
	if n.said(l, time.Now()); !n.tellsNot {
		clear(n.late)
	}
}

// RecordTimeout notes that a node had not answered after some time. It may be slow, or gone. If that happens
// again, the node is expected to take twice as long.
func (o *PeerLoads) RecordTimeout(id dkek.NodeID, w OperationKind, after time.Duration) {
	o.mu.Lock()
	defer o.mu.Unlock()
	n, now := o.node(id), time.Now()
	last := n.late[w]
	if last.at.Before(now.Add(-after)) { // otherwise both requests were on their way at the same time
		last.took *= 2
	}
	n.late[w] = measured{max(after, last.took), now}
}
