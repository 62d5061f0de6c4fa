package keys

import (
	"context"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/balance"
)

// PassedUse is a use that a node sends to the device that it expects to end first.
type PassedUse struct {
	Use ForwardedUse `cbor:"1,keyasint"`
	// Within is the cost of the use in another device, in microseconds (balance.Load). A node whose
	// device would cost more refuses. 0: the node is to do the use anyway.
	Within int64 `cbor:"2,keyasint,omitempty"`
}

// PassedAnswer is the answer to a PassedUse. All times are in microseconds.
type PassedAnswer struct {
	Answer  ForwardedAnswer `cbor:"1,keyasint"`
	Busy    bool            `cbor:"2,keyasint,omitempty"` // the device would cost more than Within
	Wait    int64           `cbor:"3,keyasint,omitempty"` // until the device has done all that it has to do
	Takes   int64           `cbor:"4,keyasint,omitempty"` // the device, for such a use
	Width   int             `cbor:"5,keyasint,omitempty"` // operations that the device does at a time
	Spent   int64           `cbor:"6,keyasint,omitempty"` // by the node, from the request to its answer
	Overdue int64           `cbor:"7,keyasint,omitempty"` // for so long, the device should have ended what it does
}

func (a PassedAnswer) load() balance.Load {
	return balance.Load{Wait: micros(a.Wait), Overdue: micros(a.Overdue), Takes: micros(a.Takes), Width: a.Width}
}

// micros is a time that another node said. It is bounded, so that it can be added to others.
func micros(n int64) time.Duration {
	return time.Duration(min(max(n, 0), time.Hour.Microseconds())) * time.Microsecond
}

// answerPassOn does a use that another member passes on, or says that this device has too much to do.
func (k *Keys) answerPassOn(ctx context.Context, from *fsm.Member, q PassedUse) (PassedAnswer, error) {
	began := time.Now()
	var a PassedAnswer
	var err error
	work, hardware := k.workOf(q.Use), k.device.IsHardware()
	if hardware && q.Within > 0 {
		a.Busy = k.loadHere(work).Cost() > micros(q.Within)
	}
	if !a.Busy {
		ctx, cancel := context.WithTimeout(ctx, max(k.node.ScaleTimeout(hopTime), 2*micros(q.Within)))
		defer cancel()
		if a.Answer, err = k.answerUse(ctx, from, q.Use); err != nil {
			return a, err
		}
	}
	a.Spent = time.Since(began).Microseconds()
	a.Takes = max(a.Spent, 1) // 0 means that it is not known
	if hardware {
		l := k.loadHere(work)
		a.Wait, a.Overdue, a.Takes, a.Width = l.Wait.Microseconds(), l.Overdue.Microseconds(), l.Takes.Microseconds(), l.Width
	}
	return a, nil
}

// LoadQuestion asks a node what its device has to do. The answer is a PassedAnswer with Wait, Overdue
// and Width, or an empty one for a software device.
type LoadQuestion struct {
	Index uint64 `cbor:"1,keyasint,omitempty"` // as in ForwardedUse
}

// loadTime bounds a LoadQuestion and its answer.
const loadTime = time.Second

// askLoad asks a node that gets no uses whether it could do some again. No use waits for the answer.
func (k *Keys) askLoad(id dkek.NodeID, index uint64) {
	ctx, cancel := context.WithTimeout(k.node.Context(), k.node.ScaleTimeout(loadTime))
	defer cancel()
	var answer PassedAnswer
	began := time.Now()
	err := k.node.CallMember(ctx, id, MethodLoad, LoadQuestion{Index: index}, &answer)
	k.others.EndAsking(id, answer.load(), time.Since(began), err == nil)
}

// answerLoad says what this node's device has to do. It waits for the state as a use does, so that a
// node which would be late with a use is late with this answer too.
func (k *Keys) answerLoad(ctx context.Context, _ *fsm.Member, q LoadQuestion) (PassedAnswer, error) {
	ctx, cancel := context.WithTimeout(ctx, k.node.ScaleTimeout(loadTime))
	defer cancel()
	if err := k.awaitState(ctx, q.Index); err != nil {
		return PassedAnswer{}, err
	}
	if _, _, err := k.node.RecentView(ctx); err != nil || !k.device.IsHardware() {
		return PassedAnswer{}, err
	}
	l := k.loadHere(balance.Work{})
	return PassedAnswer{Wait: l.Wait.Microseconds(), Overdue: l.Overdue.Microseconds(), Width: l.Width}, nil
}

// workOf returns what a forwarded use means for this node's device.
func (k *Keys) workOf(q ForwardedUse) balance.Work {
	view := k.node.View()
	a := &allowed{view: view}
	if key, ok := view.Key(q.Key); ok {
		if version, ok := view.Version(key.ID, q.Version); ok {
			a.key, a.version = key, version
		}
	}
	return a.work(fsm.Verbs(q.Verb), q.Input, k.node.ID())
}

// nodesWithoutPassOn has the nodes that do not know MethodPassOn, because their version is older.
type nodesWithoutPassOn struct {
	mu    sync.Mutex
	until map[dkek.NodeID]time.Time
}

// askAgain is how long a node is taken for an older one. It may have been upgraded then.
const askAgain = time.Minute

func (o *nodesWithoutPassOn) is(id dkek.NodeID) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return time.Now().Before(o.until[id])
}

func (o *nodesWithoutPassOn) add(id dkek.NodeID) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.until == nil {
		o.until = map[dkek.NodeID]time.Time{}
	}
	o.until[id] = time.Now().Add(askAgain)
}
