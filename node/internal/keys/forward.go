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
	// MethodUse lets another node do a use in its own device. Nothing is forwarded twice.
	MethodUse = "key.use"
	// MethodPassOn is MethodUse with what the device has to do. Nodes of earlier versions lack it.
	MethodPassOn = "key.pass-on"
	// MethodLoad asks what a node's device has to do. Nodes of earlier versions lack it.
	MethodLoad = "key.load"
	// hopTime bounds a use by another node, unless its device has more to do than that.
	hopTime = 10 * time.Second
)

// ForwardedUse is a use that is sent to another node. It names the original caller, whose rights
// are checked there again.
type ForwardedUse struct {
	Who        dkek.Fingerprint `cbor:"1,keyasint"`
	Key        string           `cbor:"2,keyasint,omitempty"`
	Version    uint64           `cbor:"3,keyasint,omitempty"`
	Verb       uint32           `cbor:"4,keyasint"`
	Input      []byte           `cbor:"5,keyasint,omitempty"`
	Additional []byte           `cbor:"6,keyasint,omitempty"`
	Hash       uint64           `cbor:"7,keyasint,omitempty"` // number of crypto.Hash
	Scheme     string           `cbor:"8,keyasint,omitempty"`
	Count      int              `cbor:"9,keyasint,omitempty"` // of random bytes
	// Index is that of the state that allowed the use. The other node waits until its own state
	// has reached it.
	Index uint64 `cbor:"10,keyasint,omitempty"`
}

// ForwardedAnswer is a member's answer to a use of a key that was forwarded to it.
type ForwardedAnswer struct {
	Output []byte `cbor:"1,keyasint,omitempty"`
	Age    int64  `cbor:"2,keyasint,omitempty"` // milliseconds
	// Fault names what is wrong with the request itself, see useFaults. No other device would do
	// it either, unless the input is only too large for this one.
	Fault  string `cbor:"3,keyasint,omitempty"`
	Device string `cbor:"4,keyasint,omitempty"` // the device that found the fault
}

// useFaults are the errors of a device that mean that the request is wrong.
var useFaults = map[string]error{"input": hsm.ErrBadInput, faultSize: hsm.ErrTooLarge, "decryption": hsm.ErrDecryption}

const faultSize = "size"

// errNotForOthers refuses a use of a key that must not be forwarded.
var errNotForOthers = fmt.Errorf("%w: its callers must ask this node themselves", local.ErrForbidden)

// isLimit reports whether an error is about the limits of a device: the device works, and another
// kind of device may do more. An error about a wrong state is not about limits.
func isLimit(err error) bool {
	if errors.Is(err, hsm.ErrWrongState) {
		return false
	}
	return errors.Is(err, hsm.ErrTooLarge) || errors.Is(err, hsm.ErrUnsupported) || errors.Is(err, device.ErrRekey)
}

// askOther asks another node to do a use. busy means that it would take longer than within.
func (k *Keys) askOther(ctx context.Context, to *place, request ForwardedUse, within time.Duration) (answer ForwardedAnswer, busy bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, max(k.node.ScaleTimeout(hopTime), 2*within))
	defer cancel()
	began, id := time.Now(), to.member.ID
	if !k.withoutPassOn.is(id) {
		var passed PassedAnswer
		err = k.node.CallMember(ctx, id, MethodPassOn, PassedUse{Use: request, Within: within.Microseconds()}, &passed)
		if !local.IsUnknownMethod(err) {
			if err == nil {
				k.others.Answered(id, to.work, passed.load(), time.Since(began), micros(passed.Spent))
			}
			return passed.Answer, passed.Busy, err
		}
		k.withoutPassOn.add(id)
	}
	if err = k.node.CallMember(ctx, id, MethodUse, request, &answer); err == nil {
		took := time.Since(began)
		k.others.Answered(id, to.work, balance.Load{Takes: took}, took, took)
	}
	return answer, false, err
}

// answerUse does a use that another member forwards, in this node's device or not at all.
func (k *Keys) answerUse(ctx context.Context, from *fsm.Member, q ForwardedUse) (ForwardedAnswer, error) {
	if err := k.node.AuditErr(); err != nil {
		return ForwardedAnswer{}, err
	}
	if err := k.awaitState(ctx, q.Index); err != nil {
		return ForwardedAnswer{}, err
	}
	caller, err := k.forwardedCaller(from, q.Who)
	var answer ForwardedAnswer
	switch {
	case err != nil:
	case fsm.Verbs(q.Verb) == fsm.Random:
		answer, err = k.answerRandom(ctx, caller, q.Count)
	default:
		answer, err = k.answerKeyUse(ctx, from, caller, q)
	}
	if _, err = k.Recorded(ctx, caller, from, q.Key, q.Version, fsm.Verbs(q.Verb), Used{Output: answer.Output}, err); err != nil {
		answer = ForwardedAnswer{}
	}
	outcome := err
	for name, fault := range useFaults {
		if errors.Is(err, fault) {
			answer, err = ForwardedAnswer{Fault: name, Device: k.device.Serial()}, nil
		}
	}
	if settled(answer, err) {
		k.Uses.Note(ctx, caller, from, q.Key, q.Version, fsm.Verbs(q.Verb), outcome)
	}
	if errors.Is(err, errNotForOthers) { // the member's state may be outdated, and its caller may have the right
		return answer, fmt.Errorf("%w: %v", local.ErrNotHere, err)
	}
	return answer, err
}

// awaitState waits until this node's state is as new as that of the node that asks.
func (k *Keys) awaitState(ctx context.Context, index uint64) error {
	if k.node.HostRestoredErr() != nil { // the log of a restored host does not come as far as the state by which keys are used
		return nil
	}
	return k.node.WaitApplied(ctx, index)
}

// forwardedCaller returns the original caller. The member vouches for who that is. What the
// caller may do is looked up here.
func (k *Keys) forwardedCaller(from *fsm.Member, who dkek.Fingerprint) (local.Caller, error) {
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

// answerKeyUse does a forwarded use of a key. If the key names its clients, it refuses a use for
// anybody but the member itself: the member's word for who asked is not enough.
func (k *Keys) answerKeyUse(ctx context.Context, from *fsm.Member, caller local.Caller, q ForwardedUse) (ForwardedAnswer, error) {
	use := Use{
		Key: q.Key, Verb: fsm.Verbs(q.Verb), Input: q.Input, Additional: q.Additional,
		Hash: crypto.Hash(min(q.Hash, 1<<16)), Scheme: hsm.Scheme(q.Scheme),
	}
	allowed, used, err := k.allow(ctx, caller, &use, q.Version, k.checkHours) // the node that got the request has counted it
	if err == nil && allowed != nil && caller.Fingerprint != from.Fingerprint && namesClients(allowed.key) {
		err = fmt.Errorf("key %s names its clients: %w", allowed.key.Name, errNotForOthers)
	}
	if err == nil && allowed != nil && allowed.rule != nil {
		err = fmt.Errorf("key %s needs approvals: %w", allowed.key.Name, errNotForOthers)
	}
	if err == nil && allowed != nil {
		err = k.queueAndFinish(ctx, allowed, &use, &used)
	}
	if age, ok := k.node.ReplicationAge(); ok { // the last read barrier may be ten seconds old with a leader in touch
		used.Age = min(used.Age, age)
	}
	return ForwardedAnswer{Output: used.Output, Age: used.Age.Milliseconds()}, err
}

func (k *Keys) answerRandom(ctx context.Context, caller local.Caller, count int) (answer ForwardedAnswer, err error) {
	if count < 1 || count > hsm.MaxRandom {
		return answer, local.BadRequest("random: want 1 to %d bytes", hsm.MaxRandom)
	}
	view, _, err := k.node.RecentView(ctx)
	if err == nil {
		err = k.node.Authorise(view, caller, fsm.Random, "")
	}
	if err == nil {
		var used Used
		err = k.queueAndFinish(ctx, &allowed{view: view}, &Use{Verb: fsm.Random, Input: make([]byte, count)}, &used)
		answer.Output = used.Output
	}
	return answer, err
}
