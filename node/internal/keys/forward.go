package keys

import (
	"context"
	"crypto"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/balance"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

const (
	// MethodForward lets another node do a use in its own device. Nothing is forwarded twice.
	MethodForward = "key.use"
	// MethodBalancedForward is MethodForward with what the device has to do. Nodes of earlier versions lack it.
	MethodBalancedForward = "key.pass-on"
	// MethodDeviceLoad asks what a node's device has to do. Nodes of earlier versions lack it.
	MethodDeviceLoad = "key.load"
	// forwardTimeout bounds a use by another node, unless its device has more to do than that.
	forwardTimeout = 10 * time.Second
)

// ForwardRequest is a use that is sent to another node. It names the original caller, whose rights
// are checked there again.
type ForwardRequest struct {
	Caller     dkek.Fingerprint `cbor:"1,keyasint"`
	Key        string           `cbor:"2,keyasint,omitempty"`
	Version    uint64           `cbor:"3,keyasint,omitempty"`
	Verb       uint32           `cbor:"4,keyasint"`
	Input      []byte           `cbor:"5,keyasint,omitempty"`
	Additional []byte           `cbor:"6,keyasint,omitempty"`
	Hash       uint64           `cbor:"7,keyasint,omitempty"` // number of crypto.Hash
	Scheme     string           `cbor:"8,keyasint,omitempty"`
	RandomLen  int              `cbor:"9,keyasint,omitempty"` // of random bytes
	// StateIndex is that of the state that allowed the use. The other node waits until its own state
	// has reached it.
	StateIndex uint64 `cbor:"10,keyasint,omitempty"`
}

// ForwardResponse is a member's answer to a use of a key that was forwarded to it.
type ForwardResponse struct {
	Output         []byte `cbor:"1,keyasint,omitempty"`
	StateAgeMillis int64  `cbor:"2,keyasint,omitempty"` // milliseconds
	// InputError names what is wrong with the request itself, see inputErrors. No other device would do
	// it either, unless the input is only too large for this one.
	InputError   string `cbor:"3,keyasint,omitempty"`
	DeviceSerial string `cbor:"4,keyasint,omitempty"` // the device that found the fault
}

// inputErrors are the errors of a device that mean that the request is wrong.
var inputErrors = map[string]error{"input": hsm.ErrBadInput, inputErrorTooLarge: hsm.ErrTooLarge, "decryption": hsm.ErrDecryption}

const inputErrorTooLarge = "size"

// errNotForwardable refuses a use of a key that must not be forwarded.
var errNotForwardable = fmt.Errorf("%w: its callers must ask this node themselves", local.ErrForbidden)

// isDeviceLimitation reports whether an error is about the limits of a device: the device works, and another
// kind of device may do more. An error about a wrong state is not about limits.
func isDeviceLimitation(err error) bool {
	if errors.Is(err, hsm.ErrWrongState) {
		return false
	}
	return errors.Is(err, hsm.ErrTooLarge) || errors.Is(err, hsm.ErrUnsupported) || errors.Is(err, device.ErrRekey)
}

// forwardOperation asks another node to do a use. busy means that it would take longer than within.
func (k *Keys) forwardOperation(ctx context.Context, to *routeTarget, request ForwardRequest, within time.Duration) (answer ForwardResponse, busy bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, max(k.node.ScaleTimeout(forwardTimeout), 2*within))
	defer cancel()
	began, id := time.Now(), to.member.ID
	if !k.legacyPeers.contains(id) {
		var passed BalancedResponse
		err = k.node.CallMember(ctx, id, MethodBalancedForward, BalancedRequest{Request: request, MaxCostMicros: within.Microseconds()}, &passed)
		if !local.IsUnknownMethod(err) {
			if err == nil {
				k.peerLoads.Answered(id, to.work, passed.deviceLoad(), time.Since(began), durationFromMicros(passed.ElapsedMicros))
			}
			return passed.Response, passed.Busy, err
		}
		k.legacyPeers.add(id)
	}
	if err = k.node.CallMember(ctx, id, MethodForward, request, &answer); err == nil {
		took := time.Since(began)
		k.peerLoads.Answered(id, to.work, balance.Load{Takes: took}, took, took)
	}
	return answer, false, err
}

// handleForward does a use that another member forwards, in this node's device or not at all.
func (k *Keys) handleForward(ctx context.Context, from *fsm.Member, q ForwardRequest) (ForwardResponse, error) {
	if err := k.node.AuditErr(); err != nil {
		return ForwardResponse{}, err
	}
	if err := k.awaitStateIndex(ctx, q.StateIndex); err != nil {
		return ForwardResponse{}, err
	}
	caller, err := k.resolveForwardedCaller(from, q.Caller)
	var answer ForwardResponse
	switch {
	case err != nil:
	case fsm.Verbs(q.Verb) == fsm.Random:
		answer, err = k.performForwardedRandom(ctx, caller, q.RandomLen)
	default:
		answer, err = k.performForwardedKeyOp(ctx, from, caller, q)
	}
	if _, err = k.AuditResult(ctx, caller, from, q.Key, q.Version, fsm.Verbs(q.Verb), OperationResult{Output: answer.Output}, err); err != nil {
		answer = ForwardResponse{}
	}
	outcome := err
	for name, fault := range inputErrors {
		if errors.Is(err, fault) {
			answer, err = ForwardResponse{InputError: name, DeviceSerial: k.device.Serial()}, nil
		}
	}
	if isFinalResponse(answer, err) {
		k.OperationLog.Record(ctx, caller, from, q.Key, q.Version, fsm.Verbs(q.Verb), outcome)
	}
	if errors.Is(err, errNotForwardable) { // the member's state may be outdated, and its caller may have the right
		return answer, fmt.Errorf("%w: %v", local.ErrNotHere, err)
	}
	return answer, err
}

// awaitStateIndex waits until this node's state is as new as that of the node that asks.
func (k *Keys) awaitStateIndex(ctx context.Context, index uint64) error {
	if k.node.HostRestoredErr() != nil { // the log of a restored host does not come as far as the state by which keys are used
		return nil
	}
	return k.node.WaitApplied(ctx, index)
}

// resolveForwardedCaller returns the original caller. The member vouches for who that is. What the
// caller may do is looked up here.
func (k *Keys) resolveForwardedCaller(from *fsm.Member, who dkek.Fingerprint) (local.Caller, error) {
	if who == (dkek.Fingerprint{}) {
		who = from.Fingerprint
	}
	caller, err := local.LookupCaller(k.node.View(), who)
	if err != nil {
		return local.Caller{Fingerprint: who}, err
	}
	if caller.Kind == local.CallerMember && who != from.Fingerprint {
		return caller, fmt.Errorf("%w: a member may ask only for itself or for a client", local.ErrForbidden)
	}
	return caller, nil
}

// performForwardedKeyOp does a forwarded use of a key. If the key names its clients, it refuses a use for
// anybody but the member itself: the member's word for who asked is not enough.
func (k *Keys) performForwardedKeyOp(ctx context.Context, from *fsm.Member, caller local.Caller, q ForwardRequest) (ForwardResponse, error) {
	use := Operation{
		Key: q.Key, Verb: fsm.Verbs(q.Verb), Input: q.Input, Additional: q.Additional,
		Hash: crypto.Hash(min(q.Hash, 1<<16)), Scheme: hsm.Scheme(q.Scheme),
	}
	allowed, used, err := k.authoriseOrUsePublicKey(ctx, caller, &use, q.Version, k.checkAllowedHours) // the node that got the request has counted it
	if err == nil && allowed != nil && caller.Fingerprint != from.Fingerprint && isRestrictedToClients(allowed.key) {
		err = fmt.Errorf("key %s names its clients: %w", allowed.key.Name, errNotForwardable)
	}
	if err == nil && allowed != nil && allowed.rule != nil {
		err = fmt.Errorf("key %s needs approvals: %w", allowed.key.Name, errNotForwardable)
	}
	if err == nil && allowed != nil {
		err = k.queueAndOperateDetached(ctx, allowed, &use, &used)
	}
	if age, ok := k.node.ReplicationAge(); ok { // the last read barrier may be ten seconds old with a leader in touch
		used.Age = min(used.Age, age)
	}
	return ForwardResponse{Output: used.Output, StateAgeMillis: used.Age.Milliseconds()}, err
}

func (k *Keys) performForwardedRandom(ctx context.Context, caller local.Caller, count int) (answer ForwardResponse, err error) {
	if count < 1 || count > hsm.MaxRandom {
		return answer, local.BadRequest("random: want 1 to %d bytes", hsm.MaxRandom)
	}
	view, _, err := k.node.RecentView(ctx)
	if err == nil {
		err = k.node.Authorise(view, caller, fsm.Random, "")
	}
	if err == nil {
		var used OperationResult
		err = k.queueAndOperateDetached(ctx, &authorisedOp{view: view}, &Operation{Verb: fsm.Random, Input: make([]byte, count)}, &used)
		answer.Output = used.Output
	}
	return answer, err
}
