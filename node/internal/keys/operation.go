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

// Use is one operation with a key.
type Use struct {
	Key        string    // NAME or NAME@VERSION
	Verb       fsm.Verbs // one of Sign, Verify, Encrypt, Decrypt, Derive and MAC
	Input      []byte
	Additional []byte // authenticated by AES-GCM; the label of OAEP
	Signature  []byte // to verify
	Hash       crypto.Hash
	Scheme     hsm.Scheme
	Here       bool // only in this node's device
}

// kept returns the use with copies of its buffers. The caller may reuse the originals as soon as
// it has an answer, while a late device is still working on the use.
func (u Use) kept() Use {
	u.Input, u.Additional = bytes.Clone(u.Input), bytes.Clone(u.Additional)
	return u
}

// Used is the result of a use.
type Used struct {
	Version uint64
	Output  []byte
	Valid   bool          // the answer to Verify
	Age     time.Duration // how old the state that allowed it may be
	Node    dkek.NodeID   // whose device did it
}

// Route is told about the wait for the devices that may do a use. Nil is told nothing.
type Route struct {
	// Expects, if set, is called before a wait for a token, with the time that the use will take.
	Expects func(time.Duration)
	// NotPassedOn is set if the use had to wait for this node's device because no other node may do it.
	NotPassedOn bool
}

// UseRef does one operation for a caller in this node's device, or in another node's.
func (k *Keys) UseRef(ctx context.Context, caller local.Caller, use Use) (Used, error) {
	if err := k.Ready(); err != nil {
		return Used{}, err
	}
	name, version, err := SplitVersion(use.Key)
	if err != nil {
		return Used{}, err
	}
	use.Key = name
	return k.useAndAudit(ctx, caller, use, version)
}

// Use is UseRef for a key's name and a separate version number. number 0 is the newest version.
func (k *Keys) Use(ctx context.Context, caller local.Caller, use Use, number uint64) (Used, error) {
	if err := k.Ready(); err != nil {
		return Used{}, err
	}
	return k.useAndAudit(ctx, caller, use, number)
}

// A use passes these layers: useAndAudit or UseBatch, retryIfRotated, authoriseAndRoute, route, and then
// queueAndOperate and loadAndOperate for this node's device, or routeToFastest for any node's.

// useAndAudit returns a result only when each required audit sink has its record.
func (k *Keys) useAndAudit(ctx context.Context, caller local.Caller, use Use, number uint64) (Used, error) {
	if err := k.node.AuditErr(); err != nil {
		return Used{}, err
	}
	used, err := k.retryIfRotated(ctx, caller, use, number, nil, nil)
	k.count(ctx, caller, &use, number, []Result{{used, err}})
	return k.Recorded(ctx, caller, nil, use.Key, number, use.Verb, used, err)
}

// retryIfRotated repeats a use whose input may be of a version that this node did not know. route and last may be nil.
func (k *Keys) retryIfRotated(ctx context.Context, caller local.Caller, use Use, number uint64, route *Route, last *lastCheck) (Used, error) {
	used, err := k.authoriseAndRoute(ctx, caller, use, number, route, last)
	mismatch := errors.Is(err, hsm.ErrDecryption) || err == nil && use.Verb == fsm.Verify && !used.Valid
	if number == 0 && mismatch && k.wasRotated(ctx, use.Key, used.Version) {
		used, err = k.authoriseAndRoute(ctx, caller, use, number, route, last)
	}
	return used, err
}

// count notes results in the node's log and as the key's last use. Successes in a row in one device are noted together.
func (k *Keys) count(ctx context.Context, caller local.Caller, use *Use, number uint64, results []Result) {
	for len(results) > 0 {
		r, n := results[0], 1
		for r.Err == nil && n < len(results) && results[n].Err == nil && results[n].Node == r.Node {
			n++
		}
		k.noteLastUse(caller, use, r.Version, r.Err)
		if k.endedHere(r.Used) {
			k.Uses.add(ctx, k.Uses.rowOf(caller, nil, use.Key, cmp.Or(r.Version, number), use.Verb, r.Err), n)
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

// endedHere reports whether this node, or no node, did or refused a use. If another node
// answered, the use is in that node's log.
func (k *Keys) endedHere(used Used) bool {
	return used.Node == k.node.ID() || used.Node == dkek.NodeID{}
}

// authoriseAndRoute checks rights, limits and approvals before a device gets the use.
func (k *Keys) authoriseAndRoute(ctx context.Context, caller local.Caller, use Use, number uint64, route *Route, last *lastCheck) (Used, error) {
	allowed, used, err := k.allowItem(ctx, caller, &use, number, last)
	if err != nil || allowed == nil {
		return used, err
	}
	if allowed.rule != nil {
		if err := k.takeApproval(ctx, caller, allowed, &use); err != nil {
			return used, err
		}
		use.Here = true // another node would have to believe this one about who asks
	}
	allowed.route = route
	return k.route(ctx, caller, allowed, use, used)
}

// route is routeNow. But right after a start or an unseal, a use that no device could do waits for the first check of
// this node's device.
func (k *Keys) route(ctx context.Context, caller local.Caller, a *allowed, use Use, used Used) (Used, error) {
	unchecked := k.device.Health() == nil
	result, err := k.routeNow(ctx, caller, a, use, used)
	if unchecked && errors.Is(err, hsm.ErrGone) && k.device.AwaitFirstCheck(ctx) {
		return k.routeNow(ctx, caller, a, use, used)
	}
	return result, err
}

// routeNow does a use in this node's device. If that is a token which has more to do than another
// node's, or if it fails, the other one does it, unless the use is for this device only.
func (k *Keys) routeNow(ctx context.Context, caller local.Caller, a *allowed, use Use, used Used) (Used, error) {
	if !use.Here && k.device.IsHardware() && k.loadHere(a.work(use.Verb, use.Input, k.node.ID())).Cost() > hopGain {
		return k.routeToFastest(ctx, caller, a, use, used, nil)
	}
	err := k.queueAndOperate(ctx, a, &use, &used)
	if err == nil || use.Here || !elsewhere(ctx, err) {
		return used, err
	}
	return k.routeToFastest(ctx, caller, a, use, used, err)
}

// allowed is a version of a key that the caller may use as it asks, by a state that is recent
// enough.
type allowed struct {
	view    *fsm.View
	key     *fsm.Key
	version *fsm.Version
	rule    *fsm.RuleRecord // that demands approvals for the use, which allow does not check; may be nil
	route   *Route          // may be nil
}

// allow looks up the key, and checks its state and the caller's rights. limits then checks the caller's
// limits. If the use needs no device, allow does it at once and returns nil for allowed. Only the newest
// state refuses a use.
func (k *Keys) allow(ctx context.Context, caller local.Caller, use *Use, number uint64,
	limits func(context.Context, local.Caller, *allowed, *Use) error) (a *allowed, used Used, err error) {
	known, age, err := k.freshFor(ctx, caller)
	if err != nil {
		return nil, used, err
	}
	err = k.node.DecideWithRecheck(ctx, known, func(view *fsm.View) (err error) {
		if view != known {
			age = 0
		}
		if a, used, err = k.allowBy(view, age, caller, use, number); err != nil || a == nil {
			return err
		}
		return limits(ctx, caller, a, use)
	})
	return a, used, err
}

// allowBy is allow by one state, without the limits.
func (k *Keys) allowBy(view *fsm.View, age time.Duration, caller local.Caller, use *Use, number uint64) (*allowed, Used, error) {
	var used Used
	if view.Rebuilding() { // also for a key that is yet to be imported
		return nil, used, local.ErrRebuilding
	}
	key, version, err := k.lookUp(view, caller, use, number)
	if err != nil {
		return nil, used, err
	}
	unnamed := number == 0
	number, used.Version = version.N, version.N
	permitted := k.isPermitted(view, caller, key, version, use.Verb)
	if version.State != fsm.Enabled && !permitted {
		return nil, used, &notEnabledError{k.explainEarly(caller, fmt.Sprintf("%s@%d is %s", key.Name, number, version.State)), key.Name, version, unnamed}
	}
	k.noteLogUse(caller, use)
	if err := use.plan(key); err != nil {
		return nil, used, err
	}
	used.Age, used.Node = age, k.node.ID()
	if use.Verb != fsm.Verify && (use.Verb != fsm.Encrypt || key.Type.Symmetric()) {
		rule, err := k.ruleFor(view, key, version, use.Verb)
		if err != nil {
			return nil, used, err
		}
		if permitted {
			rule, use.Here = nil, true // other nodes would refuse
		} else if rule != nil && k.isEarly(caller) {
			return nil, used, k.explainEarly(caller, fmt.Sprintf("key %s needs the approval of %s", key.Name, rule.Rule))
		}
		return &allowed{view: view, key: key, version: version, rule: rule}, used, nil
	}
	public, err := device.PublicOf(version)
	if err != nil {
		return nil, used, err
	}
	result, _, err := use.withPublic(public)
	used.Output, used.Valid = result.Output, result.Valid
	return nil, used, err
}

// lookUp finds the version that the caller may use as it asks. It checks rights first, so that a
// caller without rights does not learn which keys there are.
func (k *Keys) lookUp(view *fsm.View, caller local.Caller, use *Use, number uint64) (*fsm.Key, *fsm.Version, error) {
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
		if number, err = k.versionToEncrypt(view, key, number); err != nil {
			return nil, nil, err
		}
	}
	if number == 0 {
		number = key.Newest
	}
	version, err := versionOf(view, key, number)
	return key, version, err
}

// queueAndOperate does a use in this node's device. A token gets as many uses as it does at a time.
func (k *Keys) queueAndOperate(ctx context.Context, a *allowed, use *Use, used *Used) (err error) {
	d := k.device
	if d.IsHardware() {
		var turn *balance.Turn
		if turn, err = d.Queue().Take(ctx, a.work(use.Verb, use.Input, k.node.ID())); err != nil {
			return err
		}
		defer func() { turn.End(k.howEnded(ctx, err)) }()
	}
	return k.loadAndOperate(ctx, a, use, used)
}

// queueAndFinish is queueAndOperate for a use that another device may end first. Once it has begun in a token, it keeps
// its place there until the token answers, or for hopTime after ctx has ended. The token works on it
// anyway. So the queue knows that a token hangs, and when it answers again.
func (k *Keys) queueAndFinish(ctx context.Context, a *allowed, use *Use, used *Used) error {
	if !k.device.IsHardware() {
		return k.loadAndOperate(ctx, a, use, used)
	}
	turn, err := k.device.Queue().Take(ctx, a.work(use.Verb, use.Input, k.node.ID()))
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
		if wait.Sleep(begun, hopTime) && !k.device.IsGenerating() {
			giveUp(context.DeadlineExceeded) // which counts as a failure of the token
		}
		giveUp(nil)
	})()
	if err = k.loadAndOperate(begun, a, use, used); begun.Err() == nil {
		how = k.howEnded(begun, err)
	}
	return err
}

// loadAndOperate does a use in this node's device at once, and loads the key if necessary.
func (k *Keys) loadAndOperate(ctx context.Context, a *allowed, use *Use, used *Used) (err error) {
	d := k.device
	if use.Verb == fsm.Random {
		used.Output, err = k.randomHere(ctx, len(use.Input))
		return err
	}
	for try := 0; ; try++ {
		residence, err := d.Slots().Acquire(ctx, a.key, a.version, true)
		if err != nil {
			return err
		}
		used.Output, err = d.Operate(ctx, residence,
			device.Operation{Verb: use.Verb, Version: a.version, Input: use.Input, Additional: use.Additional, Hash: use.Hash, Scheme: use.Scheme})
		gone := residence.IsGone()
		d.Slots().Release(residence)
		if err == nil {
			return nil
		}
		if gone && try == 0 {
			continue // Acquire loads it again, or says what has become of the device
		}
		if (errors.Is(err, hsm.ErrNoKey) || errors.Is(err, device.ErrWrongKey)) && try == 0 {
			d.Slots().Lost(residence) // somebody else emptied the slot, or put a key there: load it again
			continue
		}
		if elsewhere(ctx, err) && !isLimit(err) {
			d.Suspect()
		}
		return err
	}
}

// howEnded returns what a use says about the speed of this node's device.
func (k *Keys) howEnded(ctx context.Context, err error) balance.End {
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

// elsewhere reports whether another device could succeed where this one failed. It could not if
// the request itself is at fault, or its time is over. An input that is too large for this device
// may fit another kind of device.
func elsewhere(ctx context.Context, err error) bool {
	var refused *fsm.Error
	if ctx.Err() != nil || errors.As(err, &refused) {
		return false
	}
	for name, fault := range useFaults {
		if name != faultSize && errors.Is(err, fault) {
			return false
		}
	}
	return !errors.Is(err, local.ErrStale) && !errors.Is(err, local.ErrForbidden)
}

// Random returns random bytes from this node's device, or from another node's if this one cannot.
func (k *Keys) Random(ctx context.Context, caller local.Caller, count int) ([]byte, error) {
	if err := k.Ready(); err != nil {
		return nil, err
	}
	if err := k.node.AuditErr(); err != nil {
		return nil, err
	}
	used, err := k.randomSomewhere(ctx, caller, count)
	if k.endedHere(used) {
		k.Uses.Note(ctx, caller, nil, "", 0, fsm.Random, err)
	}
	used, err = k.Recorded(ctx, caller, nil, "", 0, fsm.Random, used, err)
	return used.Output, err
}

func (k *Keys) randomSomewhere(ctx context.Context, caller local.Caller, count int) (used Used, err error) {
	if count < 1 || count > hsm.MaxRandom {
		return used, local.BadRequest("random: want 1 to %d bytes", hsm.MaxRandom)
	}
	view, _, err := k.freshFor(ctx, caller)
	if err != nil {
		return used, err
	}
	if err := k.node.DecideWithRecheck(ctx, view, func(view *fsm.View) error { return k.node.Authorise(view, caller, fsm.Random, "") }); err != nil {
		return used, err
	}
	used.Node = k.node.ID()
	return k.route(ctx, caller, &allowed{view: view}, Use{Verb: fsm.Random, Input: make([]byte, count)}, used)
}

func (k *Keys) randomHere(ctx context.Context, count int) ([]byte, error) {
	d := k.device
	out, err := d.Random(ctx, count)
	if err == nil && len(out) != count {
		secret.Wipe(out)
		return nil, fmt.Errorf("node: device %s gave %d random bytes of %d", d.Serial(), len(out), count)
	}
	return out, err
}

// isEarly reports whether the caller is the program that embeds this node and has yet to begin
// its log. It may need the key to do that, and until then no other node can be asked for a newer
// state.
func (k *Keys) isEarly(caller local.Caller) bool {
	m, err := k.node.Membership()
	if err != nil {
		return false
	}
	select {
	case <-m.Log.Begun():
		return false
	default:
		return caller.Kind == local.CallerSelf
	}
}

// freshFor returns the state by which a caller may use keys: the program that embeds this node may
// need them for its log.
func (k *Keys) freshFor(ctx context.Context, caller local.Caller) (*fsm.View, time.Duration, error) {
	if err := k.node.FencedErr(); err != nil { // the host program is exempt from some checks of Fresh, but not from this
		return nil, 0, err
	}
	switch {
	case caller.Kind != local.CallerSelf:
		return k.node.RecentView(ctx)
	case !k.isEarly(caller):
		return k.node.RecentViewForHost(ctx)
	}
	// No other node can be asked, so wait for this device.
	for start := time.Now(); !k.device.HasBegun() && time.Since(start) < deviceBeginning && wait.Sleep(ctx, local.ProposeRetryDelay); {
	}
	view := k.node.View()
	if _, ok := view.Cluster(); !ok {
		return nil, 0, fmt.Errorf("%w: no copy of the state was kept with the host's log: attach the log first", local.ErrStateNotLoaded)
	}
	return view, k.node.ViewAge(view), nil
}

// deviceBeginning is how long a device may take until it is open, logged in and listed.
const deviceBeginning = 30 * time.Second
