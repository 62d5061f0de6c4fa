package keys

import (
	"bytes"
	"cmp"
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
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// This file performs cryptographic operations with keys. An operation passes through these layers:
//
//  1. [Keys.PerformBatch] logs and audits the outcome.
//  2. [Keys.performWithMatchingVersion] finds the version that produced a ciphertext or signature.
//  3. [Keys.authoriseAndRoute] checks permissions and limits, and obtains any required approvals.
//  4. [Keys.routeOnce] uses this node's device, or has [Keys.routeToFastest] choose among the devices
//     of all members.
//  5. [Keys.queueAndOperate] runs the operation in this node's device (see operation_device.go).
//
// An operation normally needs no quorum. It is authorised against this node's copy of the replicated
// state (a view), provided that the copy is recent enough for the cluster's policy.
//
// A host program, which embeds a node, needs special treatment. The node may replicate its state through
// the host program's Raft log, and the program may encrypt that log with one of the cluster's keys. It
// must then be able to use that key before the log has started. The host program's caller kind is
// [local.CallerSelf].

// Placeholders for a request that involves no key, or that specifies no version.
const (
	noKeyName = ""
	noVersion = 0
)

// An Operation is one cryptographic operation with a key.
//
// Internally, it also represents a request for random bytes. Verb is then [fsm.Random], and the
// length of Input is the number of bytes.
type Operation struct {
	Key        string      // NAME or NAME@VERSION
	Verb       fsm.Verbs   // one of Sign, Verify, Encrypt, Decrypt, Derive and MAC
	Input      []byte      // the digest, message, plaintext, ciphertext or peer's public key
	Additional []byte      // the additional data of AES-GCM, or the label of OAEP
	Signature  []byte      // the signature to verify
	Hash       crypto.Hash // the hash function of the digest, of OAEP or of HMAC
	Scheme     hsm.Scheme  // the signature or encryption scheme; empty selects the default
	Here       bool        // use only this node's device, and never forward the operation
}

// cloneInputs returns op with its own copies of Input and Additional. A caller may reuse its buffers
// as soon as one device has responded, while a slower device may still be reading the input.
func (op Operation) cloneInputs() Operation {
	op.Input, op.Additional = bytes.Clone(op.Input), bytes.Clone(op.Additional)
	return op
}

// An OperationResult is the result of an [Operation]. Version and Node may be set even after an error.
type OperationResult struct {
	Version uint64 // the number of the key version
	Output  []byte
	Valid   bool          // for Verify, whether the signature is valid
	Age     time.Duration // how far out of date the state that authorised the operation may have been
	Node    dkek.NodeID   // the node that performed or rejected the operation; may be zero after an error
}

// A RouteTrace lets a caller observe how an operation waits for a device.
type RouteTrace struct {
	// OnEstimate, if not nil, is called with the expected duration of an operation when the node chooses
	// among several devices, before it tries the first. [Keys.PerformBatch] also calls it.
	OnEstimate func(time.Duration)
	// QueuedUnforwardable is an output. It reports that the operation had to queue for this node's
	// device, and could not be forwarded because the key is restricted to specific clients.
	QueuedUnforwardable bool
}

// logResults updates the record of the key's last use, and counts results in the operation log. A result
// that came from another member is not counted here, because that member counts it. Consecutive successes
// with the same version and node are recorded together, which makes large batches cheaper.
func (k *Keys) logResults(ctx context.Context, caller local.Caller, op *Operation, number uint64,
	results []ItemResult) {
	for len(results) > 0 {
		first := results[0]
		count := 1
		for count < len(results) && results[count].succeededLike(first) {
			count++
		}
		k.recordLastUse(caller, op, first.Version, first.Err)
		if k.wasHandledLocally(first.OperationResult) {
			row := k.OperationLog.newRow(
				caller, nil /* forwardedBy */, op.Key, cmp.Or(first.Version, number), op.Verb, first.Err)
			k.OperationLog.add(ctx, row, count)
		}
		results = results[count:]
	}
}

// wasHandledLocally reports whether result did not come from another member. If it did, that member
// is responsible for counting the operation in its operation log.
func (k *Keys) wasHandledLocally(result OperationResult) bool {
	return result.Node == k.node.ID() || result.Node == dkek.NodeID{}
}

// authoriseAndRoute checks the caller's permissions and limits, obtains the approvals that the key's
// rule requires, if any, and then sends op to a device.
func (k *Keys) authoriseAndRoute(ctx context.Context, caller local.Caller, op Operation, number uint64,
	trace *RouteTrace, cache *batchAuthCache) (OperationResult, error) {
	auth, result, err := k.authoriseWithCache(ctx, caller, &op, number, cache)
	if err != nil {
		return result, err
	}
	if auth == nil {
		return result, nil // op needed only the public key and is already complete
	}
	if auth.rule != nil {
		if err := k.acquireApproval(ctx, caller, auth, &op); err != nil {
			return result, err
		}
		// Do not forward op. The approval is for this caller, whose identity another node could not verify.
		op.Here = true
	}
	auth.trace = trace
	return k.routeWithStartupRetry(ctx, caller, auth, op, result)
}

// routeWithStartupRetry calls [Keys.routeOnce]. Just after the node has started or been unsealed, its
// device appears to be absent until it has been probed (checked for its state). If op fails for that
// reason, the function waits for the first probe and, if that completes in time, tries once more.
func (k *Keys) routeWithStartupRetry(ctx context.Context, caller local.Caller, auth *authorisedOp, op Operation,
	baseResult OperationResult) (OperationResult, error) {
	unprobed := k.device.Health() == nil
	result, err := k.routeOnce(ctx, caller, auth, op, baseResult)
	if !unprobed || !errors.Is(err, hsm.ErrGone) {
		return result, err
	}
	probed := k.device.AwaitFirstProbe(ctx)
	if !probed {
		return result, err
	}
	return k.routeOnce(ctx, caller, auth, op, baseResult)
}

// routeOnce performs an authorised operation, and returns result with the output added. It normally uses
// this node's device. It considers the devices of other members in two cases, unless op.Here is set:
//
//   - This node's device is hardware, and is slow or busy enough that another might be faster.
//   - This node's device has failed, and [canRetryOnOtherDevice] allows a retry.
func (k *Keys) routeOnce(ctx context.Context, caller local.Caller, auth *authorisedOp, op Operation,
	result OperationResult) (OperationResult, error) {
	if !op.Here && k.device.IsHardware() {
		work := auth.workFor(op.Verb, op.Input, k.node.ID()) // classifies op, to estimate its duration
		localDuration := k.localDeviceLoad(work).Cost()      // includes the wait in the device's queue
		// Forwarding is worthwhile only if it could save more than minForwardGain.
		if localDuration > minForwardGain {
			return k.routeToFastest(ctx, caller, auth, op, result, nil /* localErr */)
		}
	}
	err := k.queueAndOperate(ctx, auth, &op, &result)
	if err == nil || op.Here || !canRetryOnOtherDevice(ctx, err) {
		return result, err
	}
	return k.routeToFastest(ctx, caller, auth, op, result, err)
}

// An authorisedOp records that a caller has permission for an operation with a key version. It does
// not imply that the approvals which rule requires have been given.
type authorisedOp struct {
	view    *fsm.View       // the state in which key and version were found; also used for routing
	key     *fsm.Key        // nil for a request for random bytes
	version *fsm.Version    // nil for a request for random bytes
	rule    *fsm.RuleRecord // nil if the operation requires no approvals
	trace   *RouteTrace     // may be nil
}

// authoriseOrUsePublicKey looks up the key version, checks its state and the caller's permissions,
// normalises op, and finally calls checkLimits. If this node's state refuses op, the checks are
// repeated with the latest state, in case this node lags behind.
//
// An operation that needs only the public key is performed at once, without a call to checkLimits.
// auth is then nil and result is complete. For other operations, result has no output yet.
func (k *Keys) authoriseOrUsePublicKey(ctx context.Context, caller local.Caller, op *Operation, number uint64,
	checkLimits func(context.Context, local.Caller, *authorisedOp, *Operation) error,
) (auth *authorisedOp, result OperationResult, err error) {
	recentView, age, err := k.recentViewFor(ctx, caller)
	if err != nil {
		return nil, result, err
	}
	err = k.node.DecideWithRecheck(ctx, recentView, func(view *fsm.View) (err error) {
		if view != recentView {
			age = 0 // this is the recheck, with a state that a quorum has just confirmed
		}
		auth, result, err = k.authoriseInView(view, age, caller, op, number)
		if err != nil || auth == nil {
			return err
		}
		return checkLimits(ctx, caller, auth, op)
	})
	return auth, result, err
}

// authoriseInView does the work of [Keys.authoriseOrUsePublicKey] for one view, whose age is given.
// It does not check the caller's limits.
func (k *Keys) authoriseInView(view *fsm.View, age time.Duration, caller local.Caller, op *Operation,
	number uint64) (*authorisedOp, OperationResult, error) {
	var result OperationResult
	// While the cluster is being rebuilt from a backup, a key's rule may not be back yet. This check
	// precedes the lookup, so that it also applies to keys that are yet to be imported.
	if view.Rebuilding() {
		return nil, result, local.ErrRebuilding
	}

	key, version, err := k.findAuthorisedVersion(view, caller, op, number)
	if err != nil {
		return nil, result, err
	}
	result.Version = version.N

	// The host program would be locked out if it needed this key to read its Raft log, and the key were
	// disabled or needed approvals. A signed exemption lifts both restrictions for it. See [HostLogKeys].
	exempt := k.hasLogKeyExemption(view, caller, key, version, op.Verb)
	if version.State != fsm.Enabled && !exempt {
		message := fmt.Sprintf("%s@%d is %s", key.Name, version.N, version.State)
		return nil, result, &notEnabledError{
			refusal:           k.wrongStateError(caller, message),
			keyName:           key.Name,
			version:           version,
			defaultedToNewest: number == noVersion,
		}
	}
	k.recordHostLogKey(caller, op) // remembers the key if the host program may be using it for its log
	if err := op.normalise(key); err != nil {
		return nil, result, err
	}
	if err := checkSecondPurpose(view, caller, key, op); err != nil {
		return nil, result, err
	}
	result.Age, result.Node = age, k.node.ID()

	needsOnlyPublicKey := op.Verb == fsm.Verify || (op.Verb == fsm.Encrypt && !key.Type.Symmetric())
	if needsOnlyPublicKey {
		publicKey, err := device.VersionPublicKey(version)
		if err != nil {
			return nil, result, err
		}
		computed, err := op.performWithPublicKey(publicKey)
		result.Output, result.Valid = computed.Output, computed.Valid
		return nil, result, err
	}
	if op.Verb == fsm.Encrypt {
		if err := k.encryptions.checkLimit(view, key, version); err != nil {
			return nil, result, err
		}
	}

	rule, err := k.ruleRequiringApproval(view, key, version, op.Verb)
	if err != nil {
		return nil, result, err
	}
	if exempt {
		rule = nil
		op.Here = true // other nodes would not honour the exemption
	}
	if rule != nil && k.isHostBeforeLogStart(caller) {
		// Approvals are collected through the Raft log, which has not started, so waiting would be futile.
		message := fmt.Sprintf("key %s needs the approval of %s", key.Name, rule.Rule)
		return nil, result, k.wrongStateError(caller, message)
	}
	return &authorisedOp{view: view, key: key, version: version, rule: rule}, result, nil
}

// findAuthorisedVersion checks that caller has permission for op, and returns the key and the version
// to use. A permission error takes precedence over a missing key, so that an unauthorised caller
// cannot find out which keys exist.
func (k *Keys) findAuthorisedVersion(view *fsm.View, caller local.Caller, op *Operation,
	number uint64) (*fsm.Key, *fsm.Version, error) {
	key, exists := view.Key(op.Key)
	var err error
	if exists {
		err = k.node.AuthoriseOperation(view, caller, op.Verb, key)
	} else {
		err = k.node.Authorise(view, caller, op.Verb, op.Key)
	}
	if err != nil {
		return nil, nil, err
	}
	if !exists {
		return FindVersion(view, op.Key) // its error distinguishes an invalid name from an unknown one
	}

	if op.Verb == fsm.Encrypt {
		// If the host program's Raft log was restored from a backup, view may still have versions that the
		// log does not. They are about to be lost, so new data must not be encrypted under them. This call
		// then selects an older version or fails.
		if number, err = k.chooseEncryptionVersion(view, key, number); err != nil {
			return nil, nil, err
		}
	}
	if number == noVersion {
		number = key.Newest
	}
	version, err := findVersionByNumber(view, key, number)
	return key, version, err
}

// Random returns count random bytes from a device. The request is routed, logged and audited like a
// key operation.
func (k *Keys) Random(ctx context.Context, caller local.Caller, count int) ([]byte, error) {
	if err := k.CheckReady(); err != nil {
		return nil, err
	}
	if err := k.node.AuditErr(); err != nil {
		return nil, err
	}
	result, err := k.authoriseAndRouteRandom(ctx, caller, count)
	if k.wasHandledLocally(result) {
		k.OperationLog.Record(ctx, caller, nil /* forwardedBy */, noKeyName, noVersion, fsm.Random, err)
	}
	result, err = k.AuditResult(ctx, caller, nil /* forwardedBy */, noKeyName, noVersion, fsm.Random, result, err)
	return result.Output, err
}

// authoriseAndRouteRandom checks that caller may request count random bytes, and obtains them.
func (k *Keys) authoriseAndRouteRandom(ctx context.Context, caller local.Caller,
	count int) (result OperationResult, err error) {
	if count < 1 || count > hsm.MaxRandom {
		return result, local.BadRequest("the number of random bytes must be between 1 and %d", hsm.MaxRandom)
	}
	view, _, err := k.recentViewFor(ctx, caller)
	if err != nil {
		return result, err
	}
	err = k.node.DecideWithRecheck(ctx, view, func(view *fsm.View) error {
		return k.node.Authorise(view, caller, fsm.Random, noKeyName)
	})
	if err != nil {
		return result, err
	}
	result.Node = k.node.ID()
	op := Operation{Verb: fsm.Random, Input: make([]byte, count)}
	return k.routeWithStartupRetry(ctx, caller, &authorisedOp{view: view}, op, result)
}

// isHostBeforeLogStart reports whether caller is the host program, and that program has not yet started
// the Raft log through which the node replicates its state. The program may need a key to decrypt that
// log. Until the log has started, no quorum can confirm this node's state.
func (k *Keys) isHostBeforeLogStart(caller local.Caller) bool {
	membership, err := k.node.Membership()
	if err != nil {
		return false
	}
	select {
	case <-membership.Log.Started():
		return false
	default:
		return caller.Kind == local.CallerSelf
	}
}

// recentViewFor returns the view against which caller's operations are authorised, and how far out of
// date it may be. Normally the view must be as recent as the cluster's policy requires. That is
// relaxed for the host program, which may need a key before its Raft log can advance.
func (k *Keys) recentViewFor(ctx context.Context, caller local.Caller) (*fsm.View, time.Duration, error) {
	// A node is fenced if the cluster was recovered without it. It then misses all revocations, so not
	// even the host program may use keys.
	if err := k.node.FencedErr(); err != nil {
		return nil, 0, err
	}
	switch {
	case caller.Kind != local.CallerSelf:
		return k.node.RecentView(ctx)
	case !k.isHostBeforeLogStart(caller):
		return k.node.RecentViewForHost(ctx) // may fall back to a stale view, so as not to block the host's log
	}

	// The log has not started, so no other node can help. Wait for this node's own device, and use the
	// copy of the state that the node has stored outside the log, however old it is.
	k.awaitDeviceStartup(ctx)
	view := k.node.View()
	if _, ok := view.Cluster(); !ok {
		return nil, 0, fmt.Errorf("%w: there is no saved copy of the state: attach the host program's log first",
			local.ErrStateNotLoaded)
	}
	return view, k.node.ViewAge(view), nil
}

// deviceStartupTimeout is how long an operation waits for the node to open its device, log in and list
// the device's keys.
const deviceStartupTimeout = 30 * time.Second

// awaitDeviceStartup waits until this node's device has started, for at most [deviceStartupTimeout] or
// until ctx is done.
func (k *Keys) awaitDeviceStartup(ctx context.Context) {
	start := time.Now()
	for !k.device.IsStartupDone() && time.Since(start) < deviceStartupTimeout {
		if !wait.Sleep(ctx, local.ProposeRetryDelay) {
			return
		}
	}
}
