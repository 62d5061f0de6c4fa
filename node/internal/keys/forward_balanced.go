package keys

import (
	"context"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/balance"
)

// BalancedRequest is a use that a node sends to the device that it expects to end first.
type BalancedRequest struct {
	Request ForwardRequest `cbor:"1,keyasint"`
	// MaxCostMicros is the cost of the use in another device, in microseconds (balance.Load). A node whose
	// device would cost more refuses. 0: the node is to do the use anyway.
	MaxCostMicros int64 `cbor:"2,keyasint,omitempty"`
}

// BalancedResponse is the answer to a BalancedRequest. All times are in microseconds.
type BalancedResponse struct {
	Response        ForwardResponse `cbor:"1,keyasint"`
	Busy            bool            `cbor:"2,keyasint,omitempty"` // the device would cost more than Within
	WaitMicros      int64           `cbor:"3,keyasint,omitempty"` // until the device has done all that it has to do
	OperationMicros int64           `cbor:"4,keyasint,omitempty"` // the device, for such a use
	Parallelism     int             `cbor:"5,keyasint,omitempty"` // operations that the device does at a time
	ElapsedMicros   int64           `cbor:"6,keyasint,omitempty"` // by the node, from the request to its answer
	OverdueMicros   int64           `cbor:"7,keyasint,omitempty"` // for so long, the device should have ended what it does
}

func (a BalancedResponse) deviceLoad() balance.Load {
	return balance.Load{Wait: durationFromMicros(a.WaitMicros), Overdue: durationFromMicros(a.OverdueMicros), Takes: durationFromMicros(a.OperationMicros), Width: a.Parallelism}
}

// durationFromMicros is a time that another node said. It is bounded, so that it can be added to others.
func durationFromMicros(n int64) time.Duration {
	return time.Duration(min(max(n, 0), time.Hour.Microseconds())) * time.Microsecond
}

// handleBalancedForward does a use that another member passes on, or says that this device has too much to do.
func (k *Keys) handleBalancedForward(ctx context.Context, from *fsm.Member, q BalancedRequest) (BalancedResponse, error) {
	began := time.Now()
	var a BalancedResponse
	var err error
	work, hardware := k.forwardedWork(q.Request), k.device.IsHardware()
	if hardware && q.MaxCostMicros > 0 {
		a.Busy = k.localDeviceLoad(work).Cost() > durationFromMicros(q.MaxCostMicros)
	}
	if !a.Busy {
		ctx, cancel := context.WithTimeout(ctx, max(k.node.ScaleTimeout(forwardTimeout), 2*durationFromMicros(q.MaxCostMicros)))
		defer cancel()
		if a.Response, err = k.handleForward(ctx, from, q.Request); err != nil {
			return a, err
		}
	}
	a.ElapsedMicros = time.Since(began).Microseconds()
	a.OperationMicros = max(a.ElapsedMicros, 1) // 0 means that it is not known
	if hardware {
		l := k.localDeviceLoad(work)
		a.WaitMicros, a.OverdueMicros, a.OperationMicros, a.Parallelism = l.Wait.Microseconds(), l.Overdue.Microseconds(), l.Takes.Microseconds(), l.Width
	}
	return a, nil
}

// DeviceLoadRequest asks a node what its device has to do. The answer is a BalancedResponse with Wait, Overdue
// and Width, or an empty one for a software device.
type DeviceLoadRequest struct {
	StateIndex uint64 `cbor:"1,keyasint,omitempty"` // as in ForwardRequest
}

// loadPollTimeout bounds a DeviceLoadRequest and its answer.
const loadPollTimeout = time.Second

// pollDeviceLoad asks a node that gets no uses whether it could do some again. No use waits for the answer.
func (k *Keys) pollDeviceLoad(id dkek.NodeID, index uint64) {
	ctx, cancel := context.WithTimeout(k.node.Context(), k.node.ScaleTimeout(loadPollTimeout))
	defer cancel()
	var answer BalancedResponse
	began := time.Now()
	err := k.node.CallMember(ctx, id, MethodDeviceLoad, DeviceLoadRequest{StateIndex: index}, &answer)
	k.peerLoads.EndAsking(id, answer.deviceLoad(), time.Since(began), err == nil)
}

// handleDeviceLoad says what this node's device has to do. It waits for the state as a use does, so that a
// node which would be late with a use is late with this answer too.
func (k *Keys) handleDeviceLoad(ctx context.Context, _ *fsm.Member, q DeviceLoadRequest) (BalancedResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, k.node.ScaleTimeout(loadPollTimeout))
	defer cancel()
	if err := k.awaitStateIndex(ctx, q.StateIndex); err != nil {
		return BalancedResponse{}, err
	}
	if _, _, err := k.node.RecentView(ctx); err != nil || !k.device.IsHardware() {
		return BalancedResponse{}, err
	}
	l := k.localDeviceLoad(balance.Work{})
	return BalancedResponse{WaitMicros: l.Wait.Microseconds(), OverdueMicros: l.Overdue.Microseconds(), Parallelism: l.Width}, nil
}

// forwardedWork returns what a forwarded use means for this node's device.
func (k *Keys) forwardedWork(q ForwardRequest) balance.Work {
	view := k.node.View()
	a := &authorisedOp{view: view}
	if key, ok := view.Key(q.Key); ok {
		if version, ok := view.Version(key.ID, q.Version); ok {
			a.key, a.version = key, version
		}
	}
	return a.workFor(fsm.Verbs(q.Verb), q.Input, k.node.ID())
}

// legacyPeerSet has the nodes that do not know MethodBalancedForward, because their version is older.
type legacyPeerSet struct {
	mu     sync.Mutex
	expiry map[dkek.NodeID]time.Time
}

// legacyPeerTTL is how long a node is taken for an older one. It may have been upgraded then.
const legacyPeerTTL = time.Minute

func (o *legacyPeerSet) contains(id dkek.NodeID) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return time.Now().Before(o.expiry[id])
}

func (o *legacyPeerSet) add(id dkek.NodeID) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.expiry == nil {
		o.expiry = map[dkek.NodeID]time.Time{}
	}
	o.expiry[id] = time.Now().Add(legacyPeerTTL)
}
