package keys

import (
	"context"
	"crypto"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/keys/signature"
	"github.com/keycustodian/keycustodian/node/internal/balance"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// Several members of a cluster usually have a device that can perform a given key operation. This
// file routes the operation to the device that is expected to complete it first.
//
// Devices are compared by cost: the estimated duration of the operation, with a penalty if the device
// has other work (see [balance.Load.Cost]). The cheapest device is tried first. The next one is tried
// in three cases:
//
//   - The attempt fails with an error that another device might not have.
//   - The other member (the peer) declines. This node's estimate of a peer's load can be out of date, so
//     the request normally carries a cost limit. A peer whose device would exceed it responds "busy".
//   - The attempt is still running after its hedge delay. The attempts then run in parallel (a hedged
//     request), and the first success is returned.

const (
	// MinHedgeDelay is the minimum time for which a node waits for a device before it also tries the
	// next one. The actual delay is longer if the device is expected to be slow or busy, or if
	// operations usually take longer than estimated.
	MinHedgeDelay = balance.HealthyLatency
	// maxForwardAttempts limits the attempts for one operation in two ways. After this many failures,
	// no further peer is tried. After this many busy responses, peers may no longer decline.
	maxForwardAttempts = 4
	// minForwardGain is the least saving in cost for which an operation is worth forwarding.
	minForwardGain = time.Millisecond
	// keyGenerationEstimate is how long a device may take to generate an RSA key. Most devices do
	// nothing else in that time.
	keyGenerationEstimate = time.Minute
	// noCostLimit is the cost limit that forbids a peer to decline an operation.
	noCostLimit time.Duration = 0
)

// A routeTarget is a device to which an operation can be routed.
type routeTarget struct {
	member           *fsm.Member           // the device's owner; nil for this node's own device
	work             balance.OperationKind // classifies the operation, for estimating its duration
	tried            bool                  // an attempt was started; reset if the member declines it
	unreachable      bool                  // the member did not respond to the latest poll of its status
	wasBusy          bool                  // the member has declined once, and may not decline again
	expectedDuration time.Duration         // the estimate made when the last attempt started
}

// An operationRouter holds the state of one call to [Keys.routeToFastest].
type operationRouter struct {
	keys       *Keys
	auth       *authorisedOp // the authorised key version; it has no key if op requests random bytes
	op         Operation
	baseResult OperationResult  // the result so far, to which a local attempt adds the output
	request    ForwardRequest   // op in the form that is sent to peers
	publicKey  crypto.PublicKey // for verifying the signatures that peers return
	targets    []*routeTarget

	attempts      int // attempts started
	inFlight      int // attempts without an outcome yet
	failures      int // attempts that failed
	busyResponses int // attempts that a peer declined
}

// An attemptOutcome is the outcome of trying one device.
type attemptOutcome struct {
	target  *routeTarget
	result  OperationResult
	err     error
	elapsed time.Duration
	final   bool // there is no point in trying another device
	busy    bool // the peer declined the operation, which is not an error
}

// routeToFastest performs op in the device that is expected to complete it first, and falls back to
// other devices if that one is slow or fails. baseResult holds the parts of the result that are known
// from the authorisation, such as the key's version number.
//
// If the caller has already tried this node's device, localErr is the error from that attempt, and
// only peers are tried. Otherwise localErr is nil.
//
// A success or a final error, such as a missing permission, is returned at once, and the result's Node is
// the node that produced it. If every attempt fails with an error that is not final, the error wraps
// [local.ErrNotHere] and the error of each attempt. However, if the input was too large for every device
// that was tried, it is just the local device's error.
//
// Once ctx is done, the outcome of the next attempt to complete is returned. If a peer declined that
// attempt, the error is that of ctx.
func (k *Keys) routeToFastest(ctx context.Context, caller local.Caller, auth *authorisedOp, op Operation,
	baseResult OperationResult, localErr error) (OperationResult, error) {
	r := &operationRouter{keys: k, auth: auth, op: op.cloneInputs(), baseResult: baseResult}
	if err := r.prepareTargets(caller, localErr); err != nil {
		return r.emptyResult(), err
	}

	allTooLarge := localErr == nil || errors.Is(localErr, hsm.ErrTooLarge)
	var peerErrs []error
	// runHedged calls r.nextCall whenever another attempt is due, and yields the outcomes as they
	// arrive. Leaving the loop cancels the attempts that are still in flight.
	for outcome := range runHedged(ctx, r.nextCall) {
		r.inFlight--
		if outcome.busy {
			if err := ctx.Err(); err != nil {
				return r.emptyResult(), err
			}
			// The peer remains a candidate, now with the load that it has just reported.
			outcome.target.tried = false
			outcome.target.wasBusy = true
			r.busyResponses++
			continue
		}
		if outcome.err == nil {
			// Record how far off the estimate was. nextCall allows for that in later hedge delays.
			k.latencyDeviation.Add(outcome.elapsed - outcome.target.expectedDuration)
			return outcome.result, nil
		}
		if outcome.final || ctx.Err() != nil {
			return outcome.result, outcome.err
		}

		r.failures++
		allTooLarge = allTooLarge && errors.Is(outcome.err, hsm.ErrTooLarge)
		if outcome.target.member == nil {
			localErr = outcome.err
			continue
		}
		peerErrs = append(peerErrs, fmt.Errorf("node %s: %w", outcome.target.member.Name, outcome.err))
	}

	if allTooLarge && localErr != nil {
		return r.emptyResult(), localErr
	}
	errs := []error{fmt.Errorf("%w: on this node: %w", local.ErrNotHere, localErr)}
	return r.emptyResult(), errors.Join(append(errs, peerErrs...)...)
}

// emptyResult returns a result that has only the key's version number.
func (r *operationRouter) emptyResult() OperationResult {
	return OperationResult{Version: r.baseResult.Version}
}

// prepareTargets sets r.targets to the devices that may be tried, and builds the request for peers.
// localErr is as for [Keys.routeToFastest].
//
// If the local device has already failed, two things can rule out all peers: the key is restricted to
// specific clients, or a rekey keeps their devices from loading it. prepareTargets then returns an error
// that names the cause.
func (r *operationRouter) prepareTargets(caller local.Caller, localErr error) error {
	k, auth := r.keys, r.auth
	if localErr == nil {
		r.targets = []*routeTarget{{work: auth.workFor(r.op.Verb, r.op.Input, k.node.ID())}}
	}

	// A peer cannot verify who the original caller is, so it rejects a forwarded operation with a key that
	// is restricted to specific clients. Only the local device is left. The host program (CallerSelf) is
	// the exception: it acts under this node's key, which peers authenticate.
	if caller.Kind != local.CallerSelf && isRestrictedToClients(auth.key) {
		switch {
		case localErr == nil:
			if auth.trace != nil {
				// Report to the caller whether the restriction makes the operation wait in the local queue.
				auth.trace.QueuedUnforwardable = k.localDeviceLoad(r.targets[0].work).Wait > 0
			}
			return nil
		case errors.Is(localErr, hsm.ErrTooLarge):
			return fmt.Errorf("node: %w: key %s is restricted to specific clients, so the request cannot be "+
				"forwarded: send it to a node whose device accepts larger inputs", localErr, auth.key.Name)
		}
		return fmt.Errorf("%w: on this node: %w: key %s is restricted to specific clients, so the request cannot be "+
			"forwarded: send it to a node whose device works", local.ErrNotHere, localErr, auth.key.Name)
	}

	if err := r.buildForwardRequest(caller); err != nil {
		return err
	}

	for _, peer := range k.forwardCandidates(auth) {
		target := &routeTarget{member: peer, work: auth.workFor(r.op.Verb, r.op.Input, peer.ID)}
		target.unreachable = !k.node.IsReachable(peer.ID)
		if target.unreachable {
			k.node.RefreshReportsInBackground() // so that the peer receives work soon after it returns
		}
		r.targets = append(r.targets, target)
		// A peer that was slow or busy may receive no more operations, and then only a poll shows that
		// it has recovered. If such a poll is due, TryBeginPoll marks it as started and returns true.
		if k.peerLoads.TryBeginPoll(peer.ID) {
			go k.pollDeviceLoad(peer.ID, auth.view.Index())
		}
	}
	if r.targets == nil && errors.Is(localErr, hsm.ErrUnsupported) && auth.isBlockedByRekey() {
		return fmt.Errorf("%w: on this node: %w: %w, and the devices that support the key cannot load it yet",
			local.ErrNotHere, localErr, device.ErrRekey)
	}
	return nil
}

// buildForwardRequest sets r.request and, if the operation uses a key, r.publicKey.
func (r *operationRouter) buildForwardRequest(caller local.Caller) error {
	// StateIndex lets a peer catch up with the state in which the operation was authorised.
	r.request = ForwardRequest{Verb: uint32(r.op.Verb), StateIndex: r.auth.view.Index()}
	if caller.Kind != local.CallerSelf {
		r.request.Caller = caller.Fingerprint
	}
	if r.op.Verb == fsm.Random {
		r.request.RandomLen = len(r.op.Input) // for random bytes, only the length of Input matters
		return nil
	}

	var err error
	if r.publicKey, err = device.VersionPublicKey(r.auth.version); err != nil {
		return err
	}
	r.request.Key, r.request.Version = r.auth.key.Name, r.auth.version.N
	r.request.Input, r.request.Additional = r.op.Input, r.op.Additional
	r.request.Hash, r.request.Scheme = uint64(r.op.Hash), string(r.op.Scheme)
	return nil
}

// nextCall picks the next device, marks it as tried, and returns the call that tries it. It returns
// false if there is currently no device left to try.
func (r *operationRouter) nextCall() (hedgedCall[attemptOutcome], bool) {
	k := r.keys
	target, load, runnerUpCost := r.pickTarget()
	if target == nil {
		return hedgedCall[attemptOutcome]{}, false
	}
	if trace := r.auth.trace; trace != nil && trace.OnEstimate != nil && r.attempts == 0 {
		trace.OnEstimate(load.ExpectedLatency()) // notifies the caller of the expected duration
	}
	r.attempts++
	r.inFlight++
	target.tried = true
	target.expectedDuration = load.ExpectedLatency()

	// load.Timeout is about twice the expected duration. On a busy machine, however, all operations take
	// longer than estimated, and each would be hedged and so performed twice. Add a margin: a multiple of
	// the usual excess over the estimate.
	const excessFactor = 4
	margin := excessFactor * k.latencyDeviation.Average()
	call := hedgedCall[attemptOutcome]{hedgeDelay: max(MinHedgeDelay, load.Timeout()) + margin}
	if target.member == nil {
		call.run = r.localCall(target)
		return call, true
	}

	// Normally the peer may decline if its device costs more than the best alternative. If there is no
	// alternative, runnerUpCost is 0, which equals noCostLimit.
	maxCost := runnerUpCost
	switch {
	case target.wasBusy || r.busyResponses >= maxForwardAttempts:
		maxCost = noCostLimit
	case !load.Measured:
		// The peer's speed has not been measured. If it needs longer than the hedge delay, it is better
		// that it declines and reports its speed than that the operation is performed twice.
		maxCost = min(maxCost, call.hedgeDelay)
	}
	// Add the operation to the peer's estimated load, so that concurrent operations do not all pick
	// that peer.
	k.peerLoads.RecordRequest(target.member.ID, load.LastDuration)
	call.run = r.remoteCall(target, maxCost, call.hedgeDelay)
	return call, true
}

// pickTarget returns the device to try next and its load, or nil if none is left. It also returns the
// cost of the runner-up, or 0 if there is none.
//
// Normally the cheapest untried device is picked. However, while a slow attempt is in flight, the
// local device is picked if it is untried, and the runner-up's cost is reported as 0. An unreachable peer is
// picked only after all other devices, since it would probably delay the operation by a hedge delay.
func (r *operationRouter) pickTarget() (best *routeTarget, bestLoad balance.Load, runnerUpCost time.Duration) {
	k := r.keys

	// A device without a recent measurement is assumed to be as fast as the fastest one, so that it
	// receives work and is measured again. Duration is a device's time for one operation, or 0 if unknown.
	localWork := r.auth.workFor(r.op.Verb, r.op.Input, k.node.ID())
	localLoad := k.localDeviceLoad(localWork)
	fastest := k.peerLoads.MinDuration(localWork, localLoad.Duration)
	if localLoad.Duration == 0 {
		localLoad.Duration = fastest
	}

	reachableLeft := slices.ContainsFunc(r.targets, func(t *routeTarget) bool { return !t.tried && !t.unreachable })
	for _, target := range r.targets {
		if target.unreachable && reachableLeft {
			continue
		}
		isPeer := target.member != nil
		if target.tried || (isPeer && r.failures >= maxForwardAttempts) {
			continue
		}
		if !isPeer && r.inFlight > 0 { // a peer has yet to respond, so this is a hedged attempt
			return target, localLoad, 0
		}
		load := localLoad
		if isPeer {
			load = k.peerLoads.Load(target.member.ID, target.work, fastest)
			load.RoundTrip += minForwardGain // biases the choice towards the local device
		}

		// A target replaces the best one so far only if it is clearly cheaper. In a near tie, the order of
		// r.targets decides: the local device comes first, and the peers follow in random order.
		cost := load.Cost()
		tolerance := cost/16 + minForwardGain
		switch {
		case best == nil || cost+tolerance < bestLoad.Cost():
			runnerUpCost = bestLoad.Cost() // 0 for the first target
			best, bestLoad = target, load
		case runnerUpCost == 0 || cost < runnerUpCost:
			runnerUpCost = cost
		}
	}
	return best, bestLoad, runnerUpCost
}

// localCall returns a function that tries this node's own device. The function returns as soon as
// its context is done, although the device may continue to work on the operation.
func (r *operationRouter) localCall(target *routeTarget) func(context.Context) attemptOutcome {
	return func(ctx context.Context) attemptOutcome {
		done := make(chan attemptOutcome, 1)
		go func() {
			start := time.Now()
			outcome := attemptOutcome{target: target, result: r.baseResult}
			outcome.err = r.keys.queueAndOperateDetached(ctx, r.auth, &r.op, &outcome.result)
			outcome.elapsed = time.Since(start)
			outcome.final = outcome.err != nil && !canRetryOnOtherDevice(ctx, outcome.err)
			done <- outcome
		}()
		select {
		case outcome := <-done:
			return outcome
		case <-ctx.Done():
			return attemptOutcome{target: target, result: r.baseResult, err: ctx.Err(), final: true}
		}
	}
}

// remoteCall returns a function that forwards the operation to a peer. Unless maxCost is noCostLimit, the
// peer may decline if its device would cost more than that. A failure that takes at least hedgeDelay marks
// the peer as slow.
func (r *operationRouter) remoteCall(target *routeTarget,
	maxCost, hedgeDelay time.Duration) func(context.Context) attemptOutcome {
	return func(ctx context.Context) attemptOutcome {
		start := time.Now()
		resp, busy, err := r.keys.forwardOperation(ctx, target, r.request, maxCost)
		outcome := attemptOutcome{
			target:  target,
			result:  r.emptyResult(),
			err:     err,
			busy:    busy && err == nil,
			elapsed: time.Since(start),
		}
		if err != nil && outcome.elapsed >= hedgeDelay {
			// The call failed slowly, or was cancelled because another device won the race. Raise the
			// peer's estimate, so that later operations avoid it.
			r.keys.peerLoads.RecordTimeout(target.member.ID, target.work, outcome.elapsed)
			r.keys.node.RefreshReportsInBackground() // shows whether the whole node hangs, or only its device is slow
		}

		if err != nil {
			// If the peer refuses on the basis of its replicated state, do not try another peer. That
			// one's state might be out of date, and still permit what has been revoked.
			var stateErr *fsm.Error
			outcome.final = errors.As(err, &stateErr) || errors.Is(err, local.ErrForbidden)
		} else if !busy {
			r.recordResponse(&outcome, resp)
		}
		if outcome.final {
			outcome.result.Node = target.member.ID
		}
		return outcome
	}
}

// recordResponse completes outcome from a peer's response. The attempt has failed if the peer's device
// rejected the input, or if the peer returned an invalid signature.
func (r *operationRouter) recordResponse(outcome *attemptOutcome, resp ForwardResponse) {
	if inputErr, ok := inputErrors[resp.InputError]; ok {
		outcome.err = &hsm.Error{Op: r.op.Verb.String(), Device: text.SanitiseLabel(resp.DeviceSerial), Err: inputErr}
		// Devices differ in their size limits, but all of them would reject an input that is otherwise invalid.
		outcome.final = resp.InputError != inputErrorTooLarge
		return
	}
	options := hsm.SignOptions{Scheme: r.op.Scheme, Hash: r.op.Hash}
	if r.op.Verb == fsm.Sign && !device.VerifySignature(r.publicKey, r.op.Input, resp.Output, options) {
		outcome.err = errors.New("the node returned an invalid signature, so it or its device is faulty")
		return
	}

	outcome.result.Output = resp.Output
	if r.op.Verb == fsm.Sign { // a faulty peer may not have normalised the signature
		outcome.result.Output = signature.Normalise(r.auth.key.Type, resp.Output)
	}
	outcome.result.Age = time.Duration(resp.StateAgeMillis) * time.Millisecond
	outcome.final = true
}

// workFor classifies the operation for the given node's device. Durations are measured separately for
// each class.
func (a *authorisedOp) workFor(verb fsm.Verbs, input []byte, id dkek.NodeID) balance.OperationKind {
	if a.key == nil { // a request for random bytes
		return balance.OperationKind{Verb: verb}
	}
	// LoadsKey means that the device must first unwrap the key, which takes extra time.
	work := balance.OperationKind{Verb: verb, Type: a.key.Type, LoadsKey: !a.isHeldBy(id)}
	if a.key.Type.Symmetric() && verb != fsm.MAC {
		// A card's time for AES-GCM grows with the length of the input.
		work.SizeClass = balance.SizeClass(input)
	}
	return work
}

// localDeviceLoad returns the load of this node's device, and its speed for the given kind of work.
func (k *Keys) localDeviceLoad(work balance.OperationKind) balance.Load {
	load := k.device.Queue().Load(work)
	if k.device.IsGenerating() {
		load.Wait += keyGenerationEstimate
	}
	return load
}

// parallelism estimates how many operations the cluster's devices can perform at a time. With
// localOnly, it counts only this node's device.
//
// A node forwards operations to balance load only if it knows that its own device is hardware. On any
// other node, the result is GOMAXPROCS.
func (k *Keys) parallelism(localOnly bool) int {
	if !k.device.IsHardware() {
		return runtime.GOMAXPROCS(0)
	}
	total := k.device.Queue().Load(balance.OperationKind{}).Concurrency // the same for every kind of operation
	if localOnly {
		return total
	}
	for m := range k.node.View().Members() {
		if m.ID != k.node.ID() {
			total += k.peerLoads.Concurrency(m.ID)
		}
	}
	return total
}
