package keys

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/balance"
)

// To choose the fastest device for a key operation, a node needs to know the load of the other
// members' devices. It learns that from their responses to forwarded operations, and by polling
// members that it avoids as slow or busy.
//
// Devices are compared by cost: an estimate of how long the device would take to complete the
// operation, in which a busy device is penalised (see [balance.Load.Cost]). A node's knowledge of other
// devices can be out of date, so a forwarded operation can carry the cost of the best alternative. A
// member whose hardware device would cost more declines the operation.

// BalancedRequest is the request of [MethodBalancedForward].
type BalancedRequest struct {
	Request ForwardRequest `cbor:"1,keyasint"`
	// MaxCostMicros is the highest cost, in microseconds, at which a node with a hardware device
	// accepts the operation. If it is 0, the node accepts the operation at any cost.
	MaxCostMicros int64 `cbor:"2,keyasint,omitempty"`
}

// BalancedResponse is the response of [MethodBalancedForward] and [MethodDeviceLoad]. All durations
// are in microseconds.
type BalancedResponse struct {
	Response ForwardResponse `cbor:"1,keyasint"`
	// Busy reports that the node declined the operation because of [BalancedRequest.MaxCostMicros].
	Busy bool `cbor:"2,keyasint,omitempty"`
	// WaitMicros is how long a new operation would have to wait for the device.
	WaitMicros int64 `cbor:"3,keyasint,omitempty"`
	// OperationMicros is how long the device takes for an operation of this kind, or 0 if unknown.
	OperationMicros int64 `cbor:"4,keyasint,omitempty"`
	// Parallelism is how many operations the device performs at a time, or 0 for a software device.
	Parallelism int `cbor:"5,keyasint,omitempty"`
	// ElapsedMicros is how long the node spent on this request. The forwarding node subtracts it from
	// the duration of the call to obtain the network latency.
	ElapsedMicros int64 `cbor:"6,keyasint,omitempty"`
	// OverdueMicros is how much longer than expected the device's current operations are taking, or 0.
	OverdueMicros int64 `cbor:"7,keyasint,omitempty"`
}

// deviceLoad returns the load that the response reports.
func (r BalancedResponse) deviceLoad() balance.Load {
	return balance.Load{
		Wait:        durationFromMicros(r.WaitMicros),
		Overdue:     durationFromMicros(r.OverdueMicros),
		Duration:    durationFromMicros(r.OperationMicros),
		Concurrency: r.Parallelism,
	}
}

// durationFromMicros converts a duration received from another node. It clamps the value to between
// zero and an hour, so that sums of such durations cannot overflow.
func durationFromMicros(micros int64) time.Duration {
	return time.Duration(min(max(micros, 0), time.Hour.Microseconds())) * time.Microsecond
}

// handleBalancedForward serves [MethodBalancedForward]. It performs the operation unless this node's
// device is too busy. Unless it returns an error, the response includes the device's load.
func (k *Keys) handleBalancedForward(ctx context.Context, from *fsm.Member,
	req BalancedRequest) (BalancedResponse, error) {
	start := time.Now()
	opKind := k.forwardedOperationKind(req.Request)
	isHardware := k.device.IsHardware()
	maxCost := durationFromMicros(req.MaxCostMicros)

	var resp BalancedResponse
	if isHardware && maxCost > 0 {
		resp.Busy = k.localDeviceLoad(opKind).Cost() > maxCost
	}
	if !resp.Busy {
		ctx, cancel := context.WithTimeout(ctx, k.forwardTimeoutFor(maxCost))
		defer cancel()
		var err error
		if resp.Response, err = k.handleForward(ctx, from, req.Request); err != nil {
			return resp, err
		}
	}

	// A software device has no queue that measures its speed, so the duration of this request serves
	// as its time for the operation. That must be at least 1, because 0 means unknown.
	resp.ElapsedMicros = time.Since(start).Microseconds()
	resp.OperationMicros = max(resp.ElapsedMicros, 1)
	if isHardware {
		load := k.localDeviceLoad(opKind)
		resp.WaitMicros = load.Wait.Microseconds()
		resp.OverdueMicros = load.Overdue.Microseconds()
		resp.OperationMicros = load.Duration.Microseconds()
		resp.Parallelism = load.Concurrency
	}
	return resp, nil
}

// DeviceLoadRequest is the request of [MethodDeviceLoad]. The response is a [BalancedResponse] in
// which only WaitMicros, OverdueMicros and Parallelism are set. It is empty for a software device.
type DeviceLoadRequest struct {
	StateIndex uint64 `cbor:"1,keyasint,omitempty"` // see [ForwardRequest.StateIndex]
}

// loadPollTimeout is the timeout of a [MethodDeviceLoad] call, on both sides.
const loadPollTimeout = time.Second

// pollDeviceLoad queries the load of a peer that this node is avoiding because it was slow or busy,
// to find out whether it has recovered. It runs in the background, and no operation waits for it.
//
// [balance.PeerLoads.TryBeginPoll] decides whether a poll is due, and must have returned true.
// pollDeviceLoad passes the result to EndPoll, which makes the next poll possible.
func (k *Keys) pollDeviceLoad(peer dkek.NodeID, stateIndex uint64) {
	ctx, cancel := context.WithTimeout(k.node.Context(), k.node.ScaleTimeout(loadPollTimeout))
	defer cancel()
	var resp BalancedResponse
	start := time.Now()
	err := k.node.RequestReport(ctx, peer, MethodDeviceLoad, DeviceLoadRequest{StateIndex: stateIndex}, &resp)
	k.peerLoads.EndPoll(peer, resp.deviceLoad(), time.Since(start), err == nil)
}

// handleDeviceLoad serves [MethodDeviceLoad]. It waits for a recent state just as a forwarded
// operation does, so that a node that would be slow to perform an operation is slow to respond here.
func (k *Keys) handleDeviceLoad(ctx context.Context, _ *fsm.Member, req DeviceLoadRequest) (BalancedResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, k.node.ScaleTimeout(loadPollTimeout))
	defer cancel()
	if err := k.awaitStateIndex(ctx, req.StateIndex); err != nil {
		return BalancedResponse{}, err
	}
	if _, _, err := k.node.RecentView(ctx); err != nil {
		return BalancedResponse{}, err
	}
	if !k.device.IsHardware() {
		return BalancedResponse{}, nil
	}
	load := k.localDeviceLoad(balance.OperationKind{}) // the fields used below are the same for every kind
	return BalancedResponse{
		WaitMicros:    load.Wait.Microseconds(),
		OverdueMicros: load.Overdue.Microseconds(),
		Parallelism:   load.Concurrency,
	}, nil
}

// forwardedOperationKind classifies a forwarded operation, so that its cost in this node's device can be
// estimated. It does not authorise the operation.
func (k *Keys) forwardedOperationKind(req ForwardRequest) balance.OperationKind {
	view := k.node.View()
	op := &authorisedOp{view: view} // only used to call workFor
	if key, ok := view.Key(req.Key); ok {
		if version, ok := view.Version(key.ID, req.Version); ok {
			op.key, op.version = key, version
		}
	}
	return op.workFor(fsm.Verbs(req.Verb), req.Input, k.node.ID())
}
