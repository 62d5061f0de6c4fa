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
	// HopSoon is the time within which a healthy node answers over a healthy link. After that, or
	// after twice the time that a use is expected to take, the next node is asked as well.
	HopSoon = balance.Soon
	// maxHops is how many nodes may fail to do a use, and how many may refuse it because they have
	// more to do than was known.
	maxHops = 4
	// hopGain is how much sooner another device must be expected to end, so that a use is passed on.
	hopGain = time.Millisecond
	// makingTime is how long a device may take to make an RSA key. Most do nothing else meanwhile.
	makingTime = time.Minute
)

// place is a device that can do a use.
type place struct {
	member  *fsm.Member // nil: this node's own device
	work    balance.Work
	asked   bool
	refused bool // once: it had more to do than other devices
	// expected is how long the device was expected to take when it was asked.
	expected time.Duration
}

// spread brings one use to the device that is expected to end it first.
type spread struct {
	keys     *Keys
	allowed  *allowed
	use      Use
	used     Used // as allowed here
	request  ForwardedUse
	public   crypto.PublicKey
	places   []*place
	asked    int
	underWay int // calls without a result yet
	failures int
	refusals int
}

// outcome is what one device answered.
type outcome struct {
	place *place
	used  Used
	err   error
	took  time.Duration
	final bool // no other device would answer anything else
	busy  bool
}

// routeToFastest does a use in the device that is expected to end it first: this node's or another one's.
// If a device is late or fails, the next one is asked. failure is why this node's device could not do
// it; nil if it was not tried. It is also the answer if the input was too large for every device.
// Used.Node is the node whose answer is final, even if it refused.
func (k *Keys) routeToFastest(ctx context.Context, caller local.Caller, a *allowed, use Use, used Used, failure error) (Used, error) {
	s := &spread{keys: k, allowed: a, use: use.kept(), used: used}
	if err := s.prepare(caller, failure); err != nil {
		return s.unanswered(), err
	}
	tooLarge, failed := errors.Is(failure, hsm.ErrTooLarge) || failure == nil, []error(nil)
	for o := range inTurn(ctx, s.next) {
		s.underWay--
		switch {
		case o.err == nil && !o.busy, o.final, ctx.Err() != nil:
			if o.err == nil {
				k.deviation.Add(o.took - o.place.expected)
			}
			return o.used, o.err
		case o.busy:
			o.place.asked, o.place.refused = false, true
			s.refusals++
			continue
		}
		s.failures++
		tooLarge = tooLarge && errors.Is(o.err, hsm.ErrTooLarge)
		if o.place.member == nil {
			failure = o.err
			continue
		}
		failed = append(failed, fmt.Errorf("node %s: %w", o.place.member.Name, o.err))
	}
	if tooLarge && failure != nil {
		return s.unanswered(), failure
	}
	return s.unanswered(), errors.Join(append([]error{fmt.Errorf("%w: here: %w", local.ErrNotHere, failure)}, failed...)...)
}

// unanswered is the result if no node's answer is final.
func (s *spread) unanswered() Used { return Used{Version: s.used.Version} }

// prepare finds the devices that can do the use. It returns an error if this node's device has
// failed, and no other may be asked.
func (s *spread) prepare(caller local.Caller, failure error) error {
	k, a := s.keys, s.allowed
	if failure == nil {
		s.places = []*place{{work: a.work(s.use.Verb, s.use.Input, k.node.ID())}}
	}
	if caller.Kind != local.CallerSelf && namesClients(a.key) {
		switch {
		case failure == nil:
			if a.route != nil {
				a.route.NotPassedOn = k.loadHere(s.places[0].work).Wait > 0
			}
			return nil
		case errors.Is(failure, hsm.ErrTooLarge):
			return fmt.Errorf("node: %w: key %s names its clients, so other nodes refuse forwarded uses of it: ask a node whose device takes more",
				failure, a.key.Name)
		}
		return fmt.Errorf("%w: here: %w: key %s names its clients, so other nodes refuse forwarded uses of it: ask a node whose device works",
			local.ErrNotHere, failure, a.key.Name)
	}
	s.request = ForwardedUse{Verb: uint32(s.use.Verb), Index: a.view.Index()}
	if caller.Kind != local.CallerSelf {
		s.request.Who = caller.Fingerprint
	}
	if s.use.Verb == fsm.Random {
		s.request.Count = len(s.use.Input)
	} else {
		var err error
		if s.public, err = device.PublicOf(a.version); err != nil {
			return err
		}
		s.request.Key, s.request.Version = a.key.Name, a.version.N
		s.request.Input, s.request.Additional = s.use.Input, s.use.Additional
		s.request.Hash, s.request.Scheme = uint64(s.use.Hash), string(s.use.Scheme)
	}
	for _, m := range k.candidates(a) {
		s.places = append(s.places, &place{member: m, work: a.work(s.use.Verb, s.use.Input, m.ID)})
		if k.others.BeginAsking(m.ID) {
			go k.askLoad(m.ID, a.view.Index())
		}
	}
	if s.places == nil && errors.Is(failure, hsm.ErrUnsupported) && a.waitsForRekey() {
		return fmt.Errorf("%w: here: %w: %w, and the devices that can hold the key cannot load it yet", local.ErrNotHere, failure, device.ErrRekey)
	}
	return nil
}

// waitsForRekey reports whether a device can hold the version, and has the other one of a rekey's two DKEKs.
func (a *allowed) waitsForRekey() bool {
	proven, ok := a.view.ProvenSharing()
	return ok && a.key != nil && slices.ContainsFunc(slices.Collect(a.view.Members()), func(m *fsm.Member) bool {
		d := m.Device
		return d.CanHold(a.key.Type, a.version.Material.BlobKind) && a.version.BlobUnder(d.KCV) == nil && (d.KCV == proven.KCV || a.view.IsFormer(d.KCV))
	})
}

// next returns the call that asks the next device.
func (s *spread) next() (attempt[outcome], bool) {
	k := s.keys
	best, load, after := s.cheapest()
	if best == nil {
		return attempt[outcome]{}, false
	}
	if route := s.allowed.route; route != nil && route.Expects != nil && s.asked == 0 {
		route.Expects(load.Expected())
	}
	s.asked++
	s.underWay++
	best.asked = true
	best.expected = load.Expected()
	a := attempt[outcome]{timeout: max(HopSoon, load.Timeout()) + 4*k.deviation.Usual()}
	if best.member == nil {
		a.call = s.here(best)
		return a, true
	}
	switch {
	case best.refused || s.refusals >= maxHops:
		after = 0 // it is asked to do the use, however long that takes
	case !load.Known: // if it takes longer than it is waited for, it refuses, and says how long it takes
		after = min(after, a.timeout)
	}
	k.others.Sent(best.member.ID, load.Took)
	a.call = s.there(best, after, a.timeout)
	return a, true
}

// cheapest returns the device that is to be asked next, how much it has to do, and the lowest cost of
// the remaining ones. While another node is late, that is this node's own device.
func (s *spread) cheapest() (best *place, load balance.Load, after time.Duration) {
	k, own := s.keys, s.allowed.work(s.use.Verb, s.use.Input, s.keys.node.ID())
	here := k.loadHere(own)
	fastest := k.others.Fastest(own, here.Takes)
	if here.Takes == 0 {
		here.Takes = fastest
	}
	for _, p := range s.places {
		if p.asked || p.member != nil && s.failures >= maxHops {
			continue
		}
		l := here
		if p.member != nil {
			l = k.others.Load(p.member.ID, p.work, fastest)
			l.RoundTrip += hopGain
		} else if s.underWay > 0 {
			return p, l, 0
		}
		switch cost := l.Cost(); {
		case best == nil || cost+cost/16+hopGain < load.Cost(): // a smaller difference is left to chance
			best, load, after = p, l, load.Cost()
		case after == 0 || cost < after:
			after = cost
		}
	}
	return best, load, after
}

// here returns the call of this node's own device.
func (s *spread) here(p *place) func(context.Context) outcome {
	return func(ctx context.Context) outcome {
		ended := make(chan outcome, 1)
		go func() {
			o, began := outcome{place: p, used: s.used}, time.Now()
			o.err = s.keys.queueAndFinish(ctx, s.allowed, &s.use, &o.used)
			o.took = time.Since(began)
			o.final = o.err != nil && !elsewhere(ctx, o.err)
			ended <- o
		}()
		select {
		case o := <-ended:
			return o
		case <-ctx.Done():
			return outcome{place: p, used: s.used, err: ctx.Err(), final: true}
		}
	}
}

// there returns the call of another node's device. The node refuses if its device would cost more than
// within, unless that is zero.
func (s *spread) there(p *place, within, timeout time.Duration) func(context.Context) outcome {
	return func(ctx context.Context) outcome {
		began := time.Now()
		answer, busy, err := s.keys.askOther(ctx, p, s.request, within)
		o := outcome{place: p, used: s.unanswered(), err: err, busy: busy, took: time.Since(began)}
		if err != nil && o.took >= timeout { // perhaps cancelled, because another node was much faster
			s.keys.others.Late(p.member.ID, p.work, o.took)
		}
		if err != nil || busy {
			var refused *fsm.Error
			o.final = errors.As(err, &refused) || errors.Is(err, local.ErrForbidden)
		} else {
			o.err, o.final = s.check(answer)
		}
		if o.err == nil && !busy {
			o.used.Output, o.used.Age = answer.Output, time.Duration(answer.Age)*time.Millisecond
			o.final = true
		}
		if o.final {
			o.used.Node = p.member.ID
		}
		return o
	}
}

// check returns what is wrong with another node's answer, and whether that is final. No other device
// would do a use that one finds wrong, unless the input is only too large for that device.
func (s *spread) check(answer ForwardedAnswer) (err error, final bool) {
	if fault, ok := useFaults[answer.Fault]; ok {
		return &hsm.Error{Op: s.use.Verb.String(), Device: text.Printable(answer.Device), Err: fault}, answer.Fault != faultSize
	}
	if s.use.Verb == fsm.Sign && !device.VerifySignature(s.public, s.use.Input, answer.Output, hsm.SignOptions{Scheme: s.use.Scheme, Hash: s.use.Hash}) {
		return errors.New("its signature does not verify"), false
	}
	return nil, false
}

// namesClients reports whether a key's policy names the clients that may use it. For such a key,
// a member's word for who asks is not enough: any member could give it.
func namesClients(key *fsm.Key) bool { return key != nil && len(key.Policy.Clients) > 0 }

// candidates returns the other nodes whose devices can do a use, in random order. The state may show
// that a new device holds a key before it shows the state of that device.
func (k *Keys) candidates(a *allowed) []*fsm.Member {
	proven, ok := a.view.ProvenSharing()
	if !ok {
		return nil
	}
	var able []*fsm.Member
	for m := range a.view.Members() {
		switch {
		case m.ID == k.node.ID():
		case a.holds(m.ID), a.key != nil && m.Device.CanLoad(a.key.Type, a.version),
			a.key == nil && m.Device != nil && (m.Device.KCV == proven.KCV || a.view.IsFormer(m.Device.KCV)):
			able = append(able, m)
		}
	}
	rand.Shuffle(len(able), func(i, j int) { able[i], able[j] = able[j], able[i] })
	return able
}

// holds reports whether a node's device is known to hold the key.
func (a *allowed) holds(id dkek.NodeID) bool {
	return a.version != nil && slices.Contains(a.view.Coverage(a.version.Key, a.version.N), id)
}

// work returns what a use means for a node's device.
func (a *allowed) work(verb fsm.Verbs, input []byte, id dkek.NodeID) balance.Work {
	if a.key == nil {
		return balance.Work{Verb: verb}
	}
	w := balance.Work{Verb: verb, Type: a.key.Type, Load: !a.holds(id)}
	if a.key.Type.Symmetric() && verb != fsm.MAC {
		w.Size = balance.SizeOf(input)
	}
	return w
}

// loadHere returns how much this node's device has to do.
func (k *Keys) loadHere(w balance.Work) balance.Load {
	l := k.device.Queue().Load(w)
	if k.device.IsGenerating() {
		l.Wait += makingTime
	}
	return l
}

// width returns how many uses the devices of the cluster do at a time, as seen from this node, or only
// this node's own device if here is set. A software device does as many as there are processors.
func (k *Keys) width(here bool) int {
	if !k.device.IsHardware() {
		return runtime.GOMAXPROCS(0)
	}
	width := k.device.Queue().Load(balance.Work{}).Width
	if here {
		return width
	}
	for m := range k.node.View().Members() {
		if m.ID != k.node.ID() {
			width += k.others.Width(m.ID)
		}
	}
	return width
}
