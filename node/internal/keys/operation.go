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
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/balance"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// Operation is one operation with a key.
type Operation struct {
	Key        string    // NAME or NAME@VERSION
	Verb       fsm.Verbs // one of Sign, Verify, Encrypt, Decrypt, Derive and MAC
	Input      []byte
	Additional []byte // authenticated by AES-GCM; the label of OAEP
	Signature  []byte // to verify
	Hash       crypto.Hash
	Scheme     hsm.Scheme
	Here       bool // only in this node's device
}

// cloneInputs returns the use with copies of its buffers. The caller may reuse the originals as soon as
// it has an answer, while a late device is still working on the use.
func (u Operation) cloneInputs() Operation {
	u.Input, u.Additional = bytes.Clone(u.Input), bytes.Clone(u.Additional)
	return u
}

// OperationResult is the result of a use.
type OperationResult struct {
	Version uint64
	Output  []byte
	Valid   bool          // the answer to Verify
	Age     time.Duration // how old the state that allowed it may be
	Node    dkek.NodeID   // whose device did it
}

// RouteTrace is told about the wait for the devices that may do a use. Nil is told nothing.
type RouteTrace struct {
	// Expects, if set, is called before a wait for a token, with the time that the use will take.
	OnEstimate func(time.Duration)
	// QueuedUnforwardable is set if the use had to wait for this node's device because no other node may do it.
	QueuedUnforwardable bool
}

// Perform does one operation for a caller in this node's device, or in another node's.
func (k *Keys) Perform(ctx context.Context, caller local.Caller, use Operation) (OperationResult, error) {
	if err := k.CheckReady(); err != nil {
		return OperationResult{}, err
	}
	name, version, err := SplitVersion(use.Key)
	if err != nil {
		return OperationResult{}, err
	}
	use.Key = name
	return k.performAndAudit(ctx, caller, use, version)
}

// PerformWithVersion is Perform for a key's name and a separate version number. number 0 is the newest version.
func (k *Keys) PerformWithVersion(ctx context.Context, caller local.Caller, use Operation, number uint64) (OperationResult, error) {
	if err := k.CheckReady(); err != nil {
		return OperationResult{}, err
	}
	return k.performAndAudit(ctx, caller, use, number)
}

// A use passes these layers: performAndAudit or PerformBatch, performWithRotationRetry, authoriseAndRoute, route, and then
// queueAndOperate and loadAndOperate for this node's device, or routeToFastest for any node's.

// performAndAudit returns a result only when each required audit sink has its record.
func (k *Keys) performAndAudit(ctx context.Context, caller local.Caller, use Operation, number uint64) (OperationResult, error) {
	if err := k.node.AuditErr(); err != nil {
		return OperationResult{}, err
	}
	used, err := k.performWithRotationRetry(ctx, caller, use, number, nil, nil)
	k.logResults(ctx, caller, &use, number, []ItemResult{{used, err}})
	return k.AuditResult(ctx, caller, nil, use.Key, number, use.Verb, used, err)
}

// performWithRotationRetry repeats a use whose input may be of a version that this node did not know. route and last may be nil.
func (k *Keys) performWithRotationRetry(ctx context.Context, caller local.Caller, use Operation, number uint64, route *RouteTrace, last *batchAuthCache) (OperationResult, error) {
	used, err := k.authoriseAndRoute(ctx, caller, use, number, route, last)
	mismatch := errors.Is(err, hsm.ErrDecryption) || err == nil && use.Verb == fsm.Verify && !used.Valid
	if number == 0 && mismatch && k.wasRotated(ctx, use.Key, used.Version) {
		used, err = k.authoriseAndRoute(ctx, caller, use, number, route, last)
	}
	return used, err
}

// logResults notes results in the node's log and as the key's last use. Successes in a row in one device are noted together.
func (k *Keys) logResults(ctx context.Context, caller local.Caller, use *Operation, number uint64, results []ItemResult) {
	for len(results) > 0 {
		r, n := results[0], 1
		for r.Err == nil && n < len(results) && results[n].Err == nil && results[n].Node == r.Node {
			n++
		}
		k.recordLastUse(caller, use, r.Version, r.Err)
		if k.wasHandledLocally(r.OperationResult) {
			k.OperationLog.add(ctx, k.OperationLog.newRow(caller, nil, use.Key, cmp.Or(r.Version, number), use.Verb, r.Err), n)
		}
		results = results[n:]
	}
}

// wasRotated reports whether the newest state has a later version of a key. A ciphertext or a
// signature that does not fit may be of that one.
func (k *Keys) wasRotated(ctx context.Context, name string, version uint64) bool {
	if !k.node.HasQuorum() {
		return false
	}
	view, err := k.node.BatchedLatestView(ctx)
	if err != nil {
		return false
	}
	key, ok := view.Key(name)
	return ok && version != 0 && key.Newest > version
}

// wasHandledLocally reports whether this node, or no node, did or refused a use. If another node
// answered, the use is in that node's log.
func (k *Keys) wasHandledLocally(used OperationResult) bool {
	return used.Node == k.node.ID() || used.Node == dkek.NodeID{}
}

// authoriseAndRoute checks rights, limits and approvals before a device gets the use.
func (k *Keys) authoriseAndRoute(ctx context.Context, caller local.Caller, use Operation, number uint64, route *RouteTrace, last *batchAuthCache) (OperationResult, error) {
	allowed, used, err := k.authoriseWithCache(ctx, caller, &use, number, last)
	if err != nil || allowed == nil {
		return used, err
	}
	if allowed.rule != nil {
		if err := k.acquireApproval(ctx, caller, allowed, &use); err != nil {
			return used, err
		}
		use.Here = true // another node would have to believe this one about who asks
	}
	allowed.trace = route
	return k.routeWithStartupRetry(ctx, caller, allowed, use, used)
}

// routeWithStartupRetry is routeOnce. But right after a start or an unseal, a use that no device could do waits for the first check of
// this node's device.
func (k *Keys) routeWithStartupRetry(ctx context.Context, caller local.Caller, a *authorisedOp, use Operation, used OperationResult) (OperationResult, error) {
	unchecked := k.device.Health() == nil
	result, err := k.routeOnce(ctx, caller, a, use, used)
	if unchecked && errors.Is(err, hsm.ErrGone) && k.device.AwaitFirstProbe(ctx) {
		return k.routeOnce(ctx, caller, a, use, used)
	}
	return result, err
}

// routeOnce does a use in this node's device. If that is a token which has more to do than another
// node's, or if it fails, the other one does it, unless the use is for this device only.
func (k *Keys) routeOnce(ctx context.Context, caller local.Caller, a *authorisedOp, use Operation, used OperationResult) (OperationResult, error) {
	if !use.Here && k.device.IsHardware() && k.localDeviceLoad(a.workFor(use.Verb, use.Input, k.node.ID())).Cost() > minForwardGain {
		return k.routeToFastest(ctx, caller, a, use, used, nil)
	}
	err := k.queueAndOperate(ctx, a, &use, &used)
	if err == nil || use.Here || !canRetryOnOtherDevice(ctx, err) {
		return used, err
	}
	return k.routeToFastest(ctx, caller, a, use, used, err)
}

// authorisedOp is a version of a key that the caller may use as it asks, by a state that is recent
// enough.
type authorisedOp struct {
	view    *fsm.View
	key     *fsm.Key
	version *fsm.Version
	rule    *fsm.RuleRecord // that demands approvals for the use, which allow does not check; may be nil
	trace   *RouteTrace     // may be nil
}

// authoriseOrUsePublicKey looks up the key, and checks its state and the caller's rights. limits then checks the caller's
// limits. If the use needs no device, allow does it at once and returns nil for allowed. Only the newest
// state refuses a use.
func (k *Keys) authoriseOrUsePublicKey(ctx context.Context, caller local.Caller, use *Operation, number uint64,
	limits func(context.Context, local.Caller, *authorisedOp, *Operation) error) (a *authorisedOp, used OperationResult, err error) {
	known, age, err := k.recentViewFor(ctx, caller)
	if err != nil {
		return nil, used, err
	}
	err = k.node.DecideWithRecheck(ctx, known, func(view *fsm.View) (err error) {
		if view != known {
			age = 0
		}
		if a, used, err = k.authoriseInView(view, age, caller, use, number); err != nil || a == nil {
			return err
		}
		return limits(ctx, caller, a, use)
	})
	return a, used, err
}

// authoriseInView is allow by one state, without the limits.
func (k *Keys) authoriseInView(view *fsm.View, age time.Duration, caller local.Caller, use *Operation, number uint64) (*authorisedOp, OperationResult, error) {
	var used OperationResult
	if view.Rebuilding() { // also for a key that is yet to be imported
		return nil, used, local.ErrRebuilding
	}
	key, version, err := k.findAuthorisedVersion(view, caller, use, number)
	if err != nil {
		return nil, used, err
	}
	unnamed := number == 0
	number, used.Version = version.N, version.N
	permitted := k.hasLogKeyExemption(view, caller, key, version, use.Verb)
	if version.State != fsm.Enabled && !permitted {
		return nil, used, &notEnabledError{k.wrongStateError(caller, fmt.Sprintf("%s@%d is %s", key.Name, number, version.State)), key.Name, version, unnamed}
	}
	k.recordHostLogKey(caller, use)
	if err := use.normalise(key); err != nil {
		return nil, used, err
	}
	used.Age, used.Node = age, k.node.ID()
	if use.Verb != fsm.Verify && (use.Verb != fsm.Encrypt || key.Type.Symmetric()) {
		rule, err := k.ruleRequiringApproval(view, key, version, use.Verb)
		if err != nil {
			return nil, used, err
		}
		if permitted {
			rule, use.Here = nil, true // other nodes would refuse
		} else if rule != nil && k.isHostBeforeLogStart(caller) {
			return nil, used, k.wrongStateError(caller, fmt.Sprintf("key %s needs the approval of %s", key.Name, rule.Rule))
		}
		return &authorisedOp{view: view, key: key, version: version, rule: rule}, used, nil
	}
	public, err := device.VersionPublicKey(version)
	if err != nil {
		return nil, used, err
	}
	result, _, err := use.performWithPublicKey(public)
	used.Output, used.Valid = result.Output, result.Valid
	return nil, used, err
}

// findAuthorisedVersion finds the version that the caller may use as it asks. It checks rights first, so that a
// caller without rights does not learn which keys there are.
func (k *Keys) findAuthorisedVersion(view *fsm.View, caller local.Caller, use *Operation, number uint64) (*fsm.Key, *fsm.Version, error) {
	key, ok := view.Key(use.Key)
	var err error
	if ok {
		err = k.node.AuthoriseOperation(view, caller, use.Verb, key)
	} else {
		err = k.node.Authorise(view, caller, use.Verb, use.Key)
	}
	if err != nil {
		return nil, nil, err
	}
	if !ok {
		return FindVersion(view, use.Key) // which says what is wrong with the name
	}
	if use.Verb == fsm.Encrypt {
		if number, err = k.chooseEncryptionVersion(view, key, number); err != nil {
			return nil, nil, err
		}
	}
	if number == 0 {
		number = key.Newest
	}
	version, err := findVersionByNumber(view, key, number)
	return key, version, err
}

// queueAndOperate does a use in this node's device. A token gets as many uses as it does at a time.
func (k *Keys) queueAndOperate(ctx context.Context, a *authorisedOp, use *Operation, used *OperationResult) (err error) {
	d := k.device
	if d.IsHardware() {
		var turn *balance.Turn
		if turn, err = d.Queue().Take(ctx, a.workFor(use.Verb, use.Input, k.node.ID())); err != nil {
			return err
		}
		defer func() { turn.End(k.classifyTurnEnd(ctx, err)) }()
	}
	return k.loadAndOperate(ctx, a, use, used)
}

// queueAndOperateDetached is queueAndOperate for a use that another device may end first. Once it has begun in a token, it keeps
// its place there until the token answers, or for forwardTimeout after ctx has ended. The token works on it
// anyway. So the queue knows that a token hangs, and when it answers again.
func (k *Keys) queueAndOperateDetached(ctx context.Context, a *authorisedOp, use *Operation, used *OperationResult) error {
	if !k.device.IsHardware() {
		return k.loadAndOperate(ctx, a, use, used)
	}
	turn, err := k.device.Queue().Take(ctx, a.workFor(use.Verb, use.Input, k.node.ID()))
	if err != nil {
		return err
	}
	how := balance.Failed
	defer func() { turn.End(how) }()
	if err := ctx.Err(); err != nil {
		return err
	}
	begun, giveUp := context.WithCancelCause(k.node.Context())
	defer giveUp(nil)
	defer context.AfterFunc(ctx, func() {
		if wait.Sleep(begun, forwardTimeout) && !k.device.IsGenerating() {
			giveUp(context.DeadlineExceeded) // which counts as a failure of the token
		}
		giveUp(nil)
	})()
	if err = k.loadAndOperate(begun, a, use, used); begun.Err() == nil {
		how = k.classifyTurnEnd(begun, err)
	}
	return err
}

// loadAndOperate does a use in this node's device at once, and loads the key if necessary.
func (k *Keys) loadAndOperate(ctx context.Context, a *authorisedOp, use *Operation, used *OperationResult) (err error) {
	d := k.device
	if use.Verb == fsm.Random {
		used.Output, err = k.randomFromLocalDevice(ctx, len(use.Input))
		return err
	}
	for try := 0; ; try++ {
		residence, err := d.Slots().AcquireKey(ctx, a.key, a.version, true)
		if err != nil {
			return err
		}
		used.Output, err = d.PerformOperation(ctx, residence,
			device.Operation{Verb: use.Verb, Version: a.version, Input: use.Input, AdditionalData: use.Additional, Hash: use.Hash, Scheme: use.Scheme})
		gone := residence.IsInvalidated()
		d.Slots().ReleaseKey(residence)
		if err == nil {
			return nil
		}
		if gone && try == 0 {
			continue // Acquire loads it again, or says what has become of the device
		}
		if (errors.Is(err, hsm.ErrNoKey) || errors.Is(err, device.ErrWrongKey)) && try == 0 {
			d.Slots().InvalidateKey(residence) // somebody else emptied the slot, or put a key there: load it again
			continue
		}
		if canRetryOnOtherDevice(ctx, err) && !isDeviceLimitation(err) {
			d.RequestProbe()
		}
		return err
	}
}

// classifyTurnEnd returns what a use says about the speed of this node's device.
func (k *Keys) classifyTurnEnd(ctx context.Context, err error) balance.End {
	switch {
	case k.device.IsGenerating():
		return balance.Failed
	case err == nil:
		return balance.Done
	case ctx.Err() != nil:
		return balance.Cancelled
	}
	return balance.Failed
}

// canRetryOnOtherDevice reports whether another device could succeed where this one failed. It could not if
// the request itself is at fault, or its time is over. An input that is too large for this device
// may fit another kind of device.
func canRetryOnOtherDevice(ctx context.Context, err error) bool {
	var refused *fsm.Error
	if ctx.Err() != nil || errors.As(err, &refused) {
		return false
	}
	for name, fault := range inputErrors {
		if name != inputErrorTooLarge && errors.Is(err, fault) {
			return false
		}
	}
	return !errors.Is(err, local.ErrStale) && !errors.Is(err, local.ErrForbidden)
}

// Random returns random bytes from this node's device, or from another node's if this one cannot.
func (k *Keys) Random(ctx context.Context, caller local.Caller, count int) ([]byte, error) {
	if err := k.CheckReady(); err != nil {
		return nil, err
	}
	if err := k.node.AuditErr(); err != nil {
		return nil, err
	}
	used, err := k.authoriseAndRouteRandom(ctx, caller, count)
	if k.wasHandledLocally(used) {
		k.OperationLog.Record(ctx, caller, nil, "", 0, fsm.Random, err)
	}
	used, err = k.AuditResult(ctx, caller, nil, "", 0, fsm.Random, used, err)
	return used.Output, err
}

func (k *Keys) authoriseAndRouteRandom(ctx context.Context, caller local.Caller, count int) (used OperationResult, err error) {
	if count < 1 || count > hsm.MaxRandom {
		return used, local.BadRequest("random: want 1 to %d bytes", hsm.MaxRandom)
	}
	view, _, err := k.recentViewFor(ctx, caller)
	if err != nil {
		return used, err
	}
	if err := k.node.DecideWithRecheck(ctx, view, func(view *fsm.View) error { return k.node.Authorise(view, caller, fsm.Random, "") }); err != nil {
		return used, err
	}
	used.Node = k.node.ID()
	return k.routeWithStartupRetry(ctx, caller, &authorisedOp{view: view}, Operation{Verb: fsm.Random, Input: make([]byte, count)}, used)
}

func (k *Keys) randomFromLocalDevice(ctx context.Context, count int) ([]byte, error) {
	d := k.device
	out, err := d.Random(ctx, count)
	if err == nil && len(out) != count {
		secret.Wipe(out)
		return nil, fmt.Errorf("node: device %s gave %d random bytes of %d", d.Serial(), len(out), count)
	}
	return out, err
}

// isHostBeforeLogStart reports whether the caller is the program that embeds this node and has yet to begin
// its log. It may need the key to do that, and until then no other node can be asked for a newer
// state.
func (k *Keys) isHostBeforeLogStart(caller local.Caller) bool {
	m, err := k.node.Membership()
	if err != nil {
		return false
	}
	select {
	case <-m.Log.Started():
		return false
	default:
		return caller.Kind == local.CallerSelf
	}
}

// recentViewFor returns the state by which a caller may use keys: the program that embeds this node may
// need them for its log.
func (k *Keys) recentViewFor(ctx context.Context, caller local.Caller) (*fsm.View, time.Duration, error) {
	if err := k.node.FencedErr(); err != nil { // the host program is exempt from some checks of Fresh, but not from this
		return nil, 0, err
	}
	switch {
	case caller.Kind != local.CallerSelf:
		return k.node.RecentView(ctx)
	case !k.isHostBeforeLogStart(caller):
		return k.node.RecentViewForHost(ctx)
	}
	// No other node can be asked, so wait for this device.
	for start := time.Now(); !k.device.IsStartupDone() && time.Since(start) < deviceStartupTimeout && wait.Sleep(ctx, local.ProposeRetryDelay); {
	}
	view := k.node.View()
	if _, ok := view.Cluster(); !ok {
		return nil, 0, fmt.Errorf("%w: no copy of the state was kept with the host's log: attach the log first", local.ErrStateNotLoaded)
	}
	return view, k.node.ViewAge(view), nil
}

// deviceStartupTimeout is how long a device may take until it is open, logged in and listed.
const deviceStartupTimeout = 30 * time.Second
