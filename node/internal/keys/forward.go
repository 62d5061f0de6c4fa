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
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A node forwards a key operation to another member if its own device cannot perform it, or would
// take longer. [Keys.routeToFastest] chooses the member. This file has both sides of the call.
//
// The receiving node trusts the forwarding member only to identify the original caller. It checks that
// caller's permissions itself, and never forwards the operation again. For two kinds of key, even that
// trust is withheld:
//
//   - If the operation needs approvals under the key's rule, it is refused.
//   - If the key is restricted to specific clients, it is used in the device only for the forwarding
//     member itself, and never on behalf of another caller.
//
// Some requests carry a cost. This is an estimate of how long a device would take to complete the
// operation, in which a busy device is penalised (see forward_balanced.go).

const (
	// MethodForward is the peer RPC that performs a key operation in the receiving node's device.
	// This build only serves it. A node of release 0.8.0 calls nothing else for a minute if it has called
	// [MethodBalancedForward] on a member that was still starting, as happens in a rolling upgrade.
	MethodForward = "key.use"
	// MethodBalancedForward is like [MethodForward], but the receiving node reports the load of its
	// device, and may decline if the device is busy.
	MethodBalancedForward = "key.pass-on"
	// MethodDeviceLoad is the peer RPC that returns the load of the receiving node's device.
	MethodDeviceLoad = "key.load"

	// forwardTimeout is the base timeout of a forwarded operation. See [Keys.forwardTimeoutFor].
	forwardTimeout = 10 * time.Second
)

// ForwardRequest is the request of [MethodForward]. Most fields correspond to those of [Operation].
type ForwardRequest struct {
	// Caller identifies the original caller. Zero means the program in which the forwarding node runs.
	Caller     dkek.Fingerprint `cbor:"1,keyasint"`
	Key        string           `cbor:"2,keyasint,omitempty"` // the name, without a version
	Version    uint64           `cbor:"3,keyasint,omitempty"`
	Verb       uint32           `cbor:"4,keyasint"` // one bit of [fsm.Verbs]
	Input      []byte           `cbor:"5,keyasint,omitempty"`
	Additional []byte           `cbor:"6,keyasint,omitempty"`
	Hash       uint64           `cbor:"7,keyasint,omitempty"` // a [crypto.Hash]
	Scheme     string           `cbor:"8,keyasint,omitempty"` // an [hsm.Scheme]
	RandomLen  int              `cbor:"9,keyasint,omitempty"` // number of bytes, if Verb is [fsm.Random]
	// StateIndex is the log index of the state in which the forwarding node authorised the operation.
	// The receiving node normally waits until it has applied that index (see [Keys.awaitStateIndex]).
	StateIndex uint64 `cbor:"10,keyasint,omitempty"`
}

// ForwardResponse is the response of [MethodForward].
type ForwardResponse struct {
	Output []byte `cbor:"1,keyasint,omitempty"`
	// StateAgeMillis is how far the receiving node's state may have been out of date.
	StateAgeMillis int64 `cbor:"2,keyasint,omitempty"`
	// InputError is set instead of Output if the device rejected the input. It is a key of
	// [inputErrors]. Any other device would reject the input too, unless it was merely too large.
	InputError string `cbor:"3,keyasint,omitempty"`
	// DeviceSerial is the serial number of the device that reported InputError.
	DeviceSerial string `cbor:"4,keyasint,omitempty"`
}

// inputErrors lists the errors by which a device rejects an input, under their names on the wire.
var inputErrors = map[string]error{
	"input":            hsm.ErrBadInput,
	inputErrorTooLarge: hsm.ErrTooLarge,
	"decryption":       hsm.ErrDecryption,
}

// inputErrorTooLarge is the one input error that depends on the kind of device.
const inputErrorTooLarge = "size"

// errNotForwardable rejects a forwarded operation because its key has an approval rule or is
// restricted to specific clients.
var errNotForwardable = fmt.Errorf("%w: the operation cannot be forwarded, so send it to this node directly",
	local.ErrForbidden)

// isDeviceLimitation reports whether err means that the device is working, but is not capable of an
// operation that another device may be able to perform.
func isDeviceLimitation(err error) bool {
	// A card can return an error that matches both ErrWrongState and ErrUnsupported. The card may
	// then be in the wrong state, which is not a limitation.
	if errors.Is(err, hsm.ErrWrongState) {
		return false
	}
	// ErrRekey means that this device cannot load the key while the DKEK is being replaced.
	return errors.Is(err, hsm.ErrTooLarge) || errors.Is(err, hsm.ErrUnsupported) || errors.Is(err, device.ErrRekey)
}

// forwardTimeoutFor returns the timeout of a forwarded operation whose cost may be up to maxCost. A
// high maxCost means that the devices have long queues, so the timeout grows with it.
func (k *Keys) forwardTimeoutFor(maxCost time.Duration) time.Duration {
	return max(k.node.ScaleTimeout(forwardTimeout), 2*maxCost)
}

// forwardOperation sends req to the target's node, and uses the response to update this node's
// estimate of the target's load. Unless maxCost is 0, the node may decline if the operation would cost
// its device more than that (see [balance.Load.Cost]). The busy result reports that it did so.
func (k *Keys) forwardOperation(ctx context.Context, target *routeTarget, req ForwardRequest,
	maxCost time.Duration) (resp ForwardResponse, busy bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, k.forwardTimeoutFor(maxCost))
	defer cancel()
	start := time.Now()
	peer := target.member.ID

	var balanced BalancedResponse
	err = k.node.CallMember(ctx, peer, MethodBalancedForward,
		BalancedRequest{Request: req, MaxCostMicros: maxCost.Microseconds()}, &balanced)
	if err != nil {
		return ForwardResponse{}, false, err
	}
	// Loads are recorded for each kind of operation (target.work). The difference between the two
	// durations is the network latency.
	callDuration, peerDuration := time.Since(start), durationFromMicros(balanced.ElapsedMicros)
	k.peerLoads.RecordResponse(peer, target.work, balanced.deviceLoad(), callDuration, peerDuration)
	return balanced.Response, balanced.Busy, nil
}

// handleForward serves [MethodForward]. It performs the operation in this node's device, and audits
// the outcome.
func (k *Keys) handleForward(ctx context.Context, from *fsm.Member, req ForwardRequest) (ForwardResponse, error) {
	if err := k.node.AuditErr(); err != nil {
		return ForwardResponse{}, err
	}
	if err := k.awaitStateIndex(ctx, req.StateIndex); err != nil {
		return ForwardResponse{}, err
	}

	verb := fsm.Verbs(req.Verb)
	var resp ForwardResponse
	caller, opErr := k.resolveForwardedCaller(from, req.Caller)
	switch {
	case opErr != nil: // a rejected caller is audited below, like any other failure
	case verb == fsm.Random:
		resp, opErr = k.performForwardedRandom(ctx, caller, req.RandomLen)
	default:
		resp, opErr = k.performForwardedKeyOp(ctx, from, caller, req)
	}

	// AuditResult returns opErr, or its own error if the audit record could not be written.
	_, opErr = k.AuditResult(ctx, caller, from, req.Key, req.Version, verb, OperationResult{Output: resp.Output}, opErr)
	var rpcErr error
	if opErr != nil {
		resp, rpcErr = k.forwardFailureResponse(opErr)
	}

	// The operation log is separate from the audit record above. After some failures, the forwarding
	// node tries another node. Log only a response that ends the operation, so that it is not counted
	// twice.
	if isFinalResponse(resp, rpcErr) {
		k.OperationLog.Record(ctx, caller, from, req.Key, req.Version, verb, opErr)
	}

	// errNotForwardable wraps ErrForbidden, which the caller would take as final. But the caller may
	// well have the permission: an honest member forwards such an operation if its state does not yet
	// show the key's rule or restriction. Return ErrNotHere instead, which lets the caller try another
	// node.
	if errors.Is(rpcErr, errNotForwardable) {
		return resp, fmt.Errorf("%w: %v", local.ErrNotHere, rpcErr)
	}
	return resp, rpcErr
}

// forwardFailureResponse returns the result of the RPC for an operation that failed with opErr. One of
// the [inputErrors] is sent in a successful response, from which the forwarding node reconstructs it. Any
// other error fails the RPC.
func (k *Keys) forwardFailureResponse(opErr error) (ForwardResponse, error) {
	for name, inputErr := range inputErrors {
		if errors.Is(opErr, inputErr) {
			return ForwardResponse{InputError: name, DeviceSerial: k.device.Serial()}, nil
		}
	}
	return ForwardResponse{}, opErr
}

// awaitStateIndex waits until this node has applied the log up to index, so that its state is at
// least as recent as the forwarding node's.
//
// It does not wait if the program that embeds this node was restored from a backup. Operations then
// use the state from before the restore, whose index the restored log does not reach.
func (k *Keys) awaitStateIndex(ctx context.Context, index uint64) error {
	if k.node.HostRestoredErr() != nil {
		return nil
	}
	return k.node.WaitApplied(ctx, index)
}

// resolveForwardedCaller looks up the original caller of an operation that the member from has
// forwarded. A zero fingerprint means that member itself. A member may not act for another member.
// Even with an error, the returned caller has its fingerprint set, for the audit record.
func (k *Keys) resolveForwardedCaller(from *fsm.Member, fingerprint dkek.Fingerprint) (local.Caller, error) {
	if fingerprint == (dkek.Fingerprint{}) {
		fingerprint = from.Fingerprint
	}
	caller, err := local.LookupCaller(k.node.View(), fingerprint)
	if err != nil {
		return local.Caller{Fingerprint: fingerprint}, err
	}
	if caller.Kind == local.CallerMember && fingerprint != from.Fingerprint {
		return caller, fmt.Errorf("%w: malformed request: a member cannot forward a request for another member",
			local.ErrForbidden)
	}
	return caller, nil
}

// performForwardedKeyOp authorises a forwarded key operation and performs it on this node.
func (k *Keys) performForwardedKeyOp(ctx context.Context, from *fsm.Member, caller local.Caller,
	req ForwardRequest) (ForwardResponse, error) {
	// A huge hash number is capped at a value that is still invalid. On a 32-bit platform, its
	// conversion could otherwise truncate it to a valid one.
	const invalidHash = 1 << 16
	op := Operation{
		Key:        req.Key,
		Verb:       fsm.Verbs(req.Verb),
		Input:      req.Input,
		Additional: req.Additional,
		Hash:       crypto.Hash(min(req.Hash, invalidHash)),
		Scheme:     hsm.Scheme(req.Scheme),
	}

	// The forwarding node has already counted the operation against the caller's limits, so only the
	// caller's allowed hours are checked again.
	auth, result, err := k.authoriseOrUsePublicKey(ctx, caller, &op, req.Version, k.checkAllowedHours)
	if err != nil || auth == nil { // without auth, op needed only the public key and is already complete
		return k.newForwardResponse(result), err
	}
	if err := checkForwardable(auth, from, caller); err != nil {
		return k.newForwardResponse(result), err
	}
	err = k.queueAndOperateDetached(ctx, auth, &op, &result)
	return k.newForwardResponse(result), err
}

// newForwardResponse converts the result of a key operation to a response.
func (k *Keys) newForwardResponse(result OperationResult) ForwardResponse {
	// result.Age is how far this node's state may be out of date. It counts from the last time a quorum
	// confirmed the state, which can be ten seconds ago on a healthy node. ReportedAge also takes
	// ordinary replication into account, so report the smaller.
	if age, ok := k.node.ReportedAge(); ok {
		result.Age = min(result.Age, age)
	}
	return ForwardResponse{Output: result.Output, StateAgeMillis: result.Age.Milliseconds()}
}

// checkForwardable returns an [errNotForwardable] if the key must not be used for an operation that
// the member from has forwarded for caller.
func checkForwardable(auth *authorisedOp, from *fsm.Member, caller local.Caller) error {
	if caller.Fingerprint != from.Fingerprint && isRestrictedToClients(auth.key) {
		return fmt.Errorf("key %s is restricted to specific clients: %w", auth.key.Name, errNotForwardable)
	}
	if auth.rule != nil {
		return fmt.Errorf("key %s needs approvals: %w", auth.key.Name, errNotForwardable)
	}
	return nil
}

// performForwardedRandom authorises a forwarded request for count random bytes, and generates them
// in this node's device.
func (k *Keys) performForwardedRandom(ctx context.Context, caller local.Caller,
	count int) (resp ForwardResponse, err error) {
	if count < 1 || count > hsm.MaxRandom {
		return resp, local.BadRequest("the number of random bytes must be between 1 and %d", hsm.MaxRandom)
	}
	view, _, err := k.node.RecentView(ctx)
	if err != nil {
		return resp, err
	}
	if err := k.node.Authorise(view, caller, fsm.Random, "" /* no key */); err != nil {
		return resp, err
	}

	// For a request for random bytes, the length of Input specifies how many to generate.
	op := Operation{Verb: fsm.Random, Input: make([]byte, count)}
	var result OperationResult
	err = k.queueAndOperateDetached(ctx, &authorisedOp{view: view}, &op, &result)
	return ForwardResponse{Output: result.Output}, err
}
