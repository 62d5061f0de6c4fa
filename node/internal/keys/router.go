package keys

import (
	"context"
	"crypto"
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/balance"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

const (
	// MinHedgeDelay is the time within which a healthy node answers over a healthy link. After that, or
	// after twice the time that a use is expected to take, the next node is asked as well.
	MinHedgeDelay = balance.Soon
	// maxForwardAttempts is how many nodes may fail to do a use, and how many may refuse it because they have
	// more to do than was known.
	maxForwardAttempts = 4
	// minForwardGain is how much sooner another device must be expected to end, so that a use is passed on.
	minForwardGain = time.Millisecond
	// keyGenerationEstimate is how long a device may take to make an RSA key. Most do nothing else meanwhile.
	keyGenerationEstimate = time.Minute
)

// routeTarget is a device that can do a use.
type routeTarget struct {
	member  *fsm.Member // nil: this node's own device
	work    balance.Work
	tried   bool
	wasBusy bool // once: it had more to do than other devices
	// expectedDuration is how long the device was expected to take when it was asked.
	expectedDuration time.Duration
}

// operationRouter brings one use to the device that is expected to end it first.
type operationRouter struct {
	keys          *Keys
	auth          *authorisedOp
	op            Operation
	baseResult    OperationResult // as allowed here
	request       ForwardRequest
	publicKey     crypto.PublicKey
	targets       []*routeTarget
	attempts      int
	inFlight      int // calls without a result yet
	failures      int
	busyResponses int
}

// attemptOutcome is what one device answered.
type attemptOutcome struct {
	target  *routeTarget
	result  OperationResult
	err     error
	elapsed time.Duration
	final   bool // no other device would answer anything else
	busy    bool
}

// routeToFastest does a use in the device that is expected to end it first: this node's or another one's.
// If a device is late or fails, the next one is asked. failure is why this node's device could not do
// it; nil if it was not tried. It is also the answer if the input was too large for every device.
// OperationResult.Node is the node whose answer is final, even if it refused.
func (k *Keys) routeToFastest(ctx context.Context, caller local.Caller, a *authorisedOp, use Operation, used OperationResult, failure error) (OperationResult, error) {
	s := &operationRouter{keys: k, auth: a, op: use.cloneInputs(), baseResult: used}
	if err := s.prepareTargets(caller, failure); err != nil {
		return s.emptyResult(), err
	}
	tooLarge, failed := errors.Is(failure, hsm.ErrTooLarge) || failure == nil, []error(nil)
	for o := range runHedged(ctx, s.nextCall) {
		s.inFlight--
		switch {
		case o.err == nil && !o.busy, o.final, ctx.Err() != nil:
			if o.err == nil {
				k.latencyDeviation.Add(o.elapsed - o.target.expectedDuration)
			}
			return o.result, o.err
		case o.busy:
			o.target.tried, o.target.wasBusy = false, true
			s.busyResponses++
			continue
		}
		s.failures++
		tooLarge = tooLarge && errors.Is(o.err, hsm.ErrTooLarge)
		if o.target.member == nil {
			failure = o.err
			continue
		}
		failed = append(failed, fmt.Errorf("node %s: %w", o.target.member.Name, o.err))
	}
	if tooLarge && failure != nil {
		return s.emptyResult(), failure
	}
	return s.emptyResult(), errors.Join(append([]error{fmt.Errorf("%w: here: %w", local.ErrNotHere, failure)}, failed...)...)
}

// emptyResult is the result if no node's answer is final.
func (s *operationRouter) emptyResult() OperationResult {
	return OperationResult{Version: s.baseResult.Version}
}

// prepareTargets finds the devices that can do the use. It returns an error if this node's device has
// failed, and no other may be asked.
func (s *operationRouter) prepareTargets(caller local.Caller, failure error) error {
	k, a := s.keys, s.auth
	if failure == nil {
		s.targets = []*routeTarget{{work: a.workFor(s.op.Verb, s.op.Input, k.node.ID())}}
	}
	if caller.Kind != local.CallerSelf && isRestrictedToClients(a.key) {
		switch {
		case failure == nil:
			if a.trace != nil {
				a.trace.QueuedUnforwardable = k.localDeviceLoad(s.targets[0].work).Wait > 0
			}
			return nil
		case errors.Is(failure, hsm.ErrTooLarge):
			return fmt.Errorf("node: %w: key %s names its clients, so other nodes refuse forwarded uses of it: ask a node whose device takes more",
				failure, a.key.Name)
		}
		return fmt.Errorf("%w: here: %w: key %s names its clients, so other nodes refuse forwarded uses of it: ask a node whose device works",
			local.ErrNotHere, failure, a.key.Name)
	}
	s.request = ForwardRequest{Verb: uint32(s.op.Verb), StateIndex: a.view.Index()}
	if caller.Kind != local.CallerSelf {
		s.request.Caller = caller.Fingerprint
	}
	if s.op.Verb == fsm.Random {
		s.request.RandomLen = len(s.op.Input)
	} else {
		var err error
		if s.publicKey, err = device.VersionPublicKey(a.version); err != nil {
			return err
		}
		s.request.Key, s.request.Version = a.key.Name, a.version.N
		s.request.Input, s.request.Additional = s.op.Input, s.op.Additional
		s.request.Hash, s.request.Scheme = uint64(s.op.Hash), string(s.op.Scheme)
	}
	for _, m := range k.forwardCandidates(a) {
		s.targets = append(s.targets, &routeTarget{member: m, work: a.workFor(s.op.Verb, s.op.Input, m.ID)})
		if k.peerLoads.BeginAsking(m.ID) {
			go k.pollDeviceLoad(m.ID, a.view.Index())
		}
	}
	if s.targets == nil && errors.Is(failure, hsm.ErrUnsupported) && a.isBlockedByRekey() {
		return fmt.Errorf("%w: here: %w: %w, and the devices that can hold the key cannot load it yet", local.ErrNotHere, failure, device.ErrRekey)
	}
	return nil
}

// isBlockedByRekey reports whether a device can hold the version, and has the other one of a rekey's two DKEKs.
func (a *authorisedOp) isBlockedByRekey() bool {
	proven, ok := a.view.ProvenSharing()
	return ok && a.key != nil && slices.ContainsFunc(slices.Collect(a.view.Members()), func(m *fsm.Member) bool {
		d := m.Device
		return d.CanHold(a.key.Type, a.version.Material.BlobKind) && a.version.BlobUnder(d.KCV) == nil && (d.KCV == proven.KCV || a.view.IsFormer(d.KCV))
	})
}

// nextCall returns the call that asks the next device.
func (s *operationRouter) nextCall() (hedgedCall[attemptOutcome], bool) {
	k := s.keys
	best, load, after := s.pickTarget()
	if best == nil {
		return hedgedCall[attemptOutcome]{}, false
	}
	if route := s.auth.trace; route != nil && route.OnEstimate != nil && s.attempts == 0 {
		route.OnEstimate(load.Expected())
	}
	s.attempts++
	s.inFlight++
	best.tried = true
	best.expectedDuration = load.Expected()
	a := hedgedCall[attemptOutcome]{hedgeDelay: max(MinHedgeDelay, load.Timeout()) + 4*k.latencyDeviation.Usual()}
	if best.member == nil {
		a.run = s.localCall(best)
		return a, true
	}
	switch {
	case best.wasBusy || s.busyResponses >= maxForwardAttempts:
		after = 0 // it is asked to do the use, however long that takes
	case !load.Known: // if it takes longer than it is waited for, it refuses, and says how long it takes
		after = min(after, a.hedgeDelay)
	}
	k.peerLoads.Sent(best.member.ID, load.Took)
	a.run = s.remoteCall(best, after, a.hedgeDelay)
	return a, true
}

// pickTarget returns the device that is to be asked next, how much it has to do, and the lowest cost of
// the remaining ones. While another node is late, that is this node's own device.
func (s *operationRouter) pickTarget() (best *routeTarget, load balance.Load, after time.Duration) {
	k, own := s.keys, s.auth.workFor(s.op.Verb, s.op.Input, s.keys.node.ID())
	here := k.localDeviceLoad(own)
	fastest := k.peerLoads.Fastest(own, here.Takes)
	if here.Takes == 0 {
		here.Takes = fastest
	}
	for _, p := range s.targets {
		if p.tried || p.member != nil && s.failures >= maxForwardAttempts {
			continue
		}
		l := here
		if p.member != nil {
			l = k.peerLoads.Load(p.member.ID, p.work, fastest)
			l.RoundTrip += minForwardGain
		} else if s.inFlight > 0 {
			return p, l, 0
		}
		switch cost := l.Cost(); {
		case best == nil || cost+cost/16+minForwardGain < load.Cost(): // a smaller difference is left to chance
			best, load, after = p, l, load.Cost()
		case after == 0 || cost < after:
			after = cost
		}
	}
	return best, load, after
}

// localCall returns the call of this node's own device.
func (s *operationRouter) localCall(p *routeTarget) func(context.Context) attemptOutcome {
	return func(ctx context.Context) attemptOutcome {
		ended := make(chan attemptOutcome, 1)
		go func() {
			o, began := attemptOutcome{target: p, result: s.baseResult}, time.Now()
			o.err = s.keys.queueAndOperateDetached(ctx, s.auth, &s.op, &o.result)
			o.elapsed = time.Since(began)
			o.final = o.err != nil && !canRetryOnOtherDevice(ctx, o.err)
			ended <- o
		}()
		select {
		case o := <-ended:
			return o
		case <-ctx.Done():
			return attemptOutcome{target: p, result: s.baseResult, err: ctx.Err(), final: true}
		}
	}
}

// remoteCall returns the call of another node's device. The node refuses if its device would cost more than
// within, unless that is zero.
func (s *operationRouter) remoteCall(p *routeTarget, within, timeout time.Duration) func(context.Context) attemptOutcome {
	return func(ctx context.Context) attemptOutcome {
		began := time.Now()
		answer, busy, err := s.keys.forwardOperation(ctx, p, s.request, within)
		o := attemptOutcome{target: p, result: s.emptyResult(), err: err, busy: busy, elapsed: time.Since(began)}
		if err != nil && o.elapsed >= timeout { // perhaps cancelled, because another node was much faster
			s.keys.peerLoads.Late(p.member.ID, p.work, o.elapsed)
		}
		if err != nil || busy {
			var refused *fsm.Error
			o.final = errors.As(err, &refused) || errors.Is(err, local.ErrForbidden)
		} else {
			o.err, o.final = s.checkResponse(answer)
		}
		if o.err == nil && !busy {
			o.result.Output, o.result.Age = answer.Output, time.Duration(answer.StateAgeMillis)*time.Millisecond
			o.final = true
		}
		if o.final {
			o.result.Node = p.member.ID
		}
		return o
	}
}

// checkResponse returns what is wrong with another node's answer, and whether that is final. No other device
// would do a use that one finds wrong, unless the input is only too large for that device.
func (s *operationRouter) checkResponse(answer ForwardResponse) (err error, final bool) {
	if fault, ok := inputErrors[answer.InputError]; ok {
		return &hsm.Error{Op: s.op.Verb.String(), Device: text.Printable(answer.DeviceSerial), Err: fault}, answer.InputError != inputErrorTooLarge
	}
	if s.op.Verb == fsm.Sign && !device.VerifySignature(s.publicKey, s.op.Input, answer.Output, hsm.SignOptions{Scheme: s.op.Scheme, Hash: s.op.Hash}) {
		return errors.New("its signature does not verify"), false
	}
	return nil, false
}

// isRestrictedToClients reports whether a key's policy names the clients that may use it. For such a key,
// a member's word for who asks is not enough: any member could give it.
func isRestrictedToClients(key *fsm.Key) bool { return key != nil && len(key.Policy.Clients) > 0 }

// forwardCandidates returns the other nodes whose devices can do a use, in random order. The state may show
// that a new device holds a key before it shows the state of that device.
func (k *Keys) forwardCandidates(a *authorisedOp) []*fsm.Member {
	proven, ok := a.view.ProvenSharing()
	if !ok {
		return nil
	}
	var able []*fsm.Member
	for m := range a.view.Members() {
		switch {
		case m.ID == k.node.ID():
		case a.isHeldBy(m.ID), a.key != nil && m.Device.CanLoad(a.key.Type, a.version),
			a.key == nil && m.Device != nil && (m.Device.KCV == proven.KCV || a.view.IsFormer(m.Device.KCV)):
			able = append(able, m)
		}
	}
	rand.Shuffle(len(able), func(i, j int) { able[i], able[j] = able[j], able[i] })
	return able
}

// isHeldBy reports whether a node's device is known to hold the key.
func (a *authorisedOp) isHeldBy(id dkek.NodeID) bool {
	return a.version != nil && slices.Contains(a.view.Coverage(a.version.Key, a.version.N), id)
}

// workFor returns what a use means for a node's device.
func (a *authorisedOp) workFor(verb fsm.Verbs, input []byte, id dkek.NodeID) balance.Work {
	if a.key == nil {
		return balance.Work{Verb: verb}
	}
	w := balance.Work{Verb: verb, Type: a.key.Type, Load: !a.isHeldBy(id)}
	if a.key.Type.Symmetric() && verb != fsm.MAC {
		w.Size = balance.SizeOf(input)
	}
	return w
}

// localDeviceLoad returns how much this node's device has to do.
func (k *Keys) localDeviceLoad(w balance.Work) balance.Load {
	l := k.device.Queue().Load(w)
	if k.device.IsGenerating() {
		l.Wait += keyGenerationEstimate
	}
	return l
}

// parallelism returns how many uses the devices of the cluster do at a time, as seen from this node, or only
// this node's own device if here is set. A software device does as many as there are processors.
func (k *Keys) parallelism(here bool) int {
	if !k.device.IsHardware() {
		return runtime.GOMAXPROCS(0)
	}
	width := k.device.Queue().Load(balance.Work{}).Width
	if here {
		return width
	}
	for m := range k.node.View().Members() {
		if m.ID != k.node.ID() {
			width += k.peerLoads.Width(m.ID)
		}
	}
	return width
}
