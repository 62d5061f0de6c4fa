package local

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

const (
	// contactEvery is how often a node has a quorum confirm its state.
	contactEvery = 10 * time.Second
	// contactTime is how long it waits for the confirmation.
	contactTime = 5 * time.Second
	// contactRetry is how long the use of a key waits for a quorum before it is refused as
	// stale. It is also the pause between attempts until a quorum has confirmed the state for
	// the first time.
	contactRetry = time.Second
	// catchUpTime is how long an unseal waits for the commands that the node has missed. A leader
	// pauses for up to 10 seconds between its attempts to send them to a member that was away.
	catchUpTime = 20 * time.Second
)

// contact remembers when a quorum last confirmed that the local state was complete. The state's
// age is the larger of its ages by the monotonic clock and by the wall clock. So the state does
// not become younger when the machine's clock is set, nor while the machine sleeps, when the
// monotonic clock stops.
type contact struct {
	now  func() time.Time // the node's clock
	base moment           // the start
	last atomic.Pointer[moment]
	why  atomic.Pointer[error] // why the last question was not answered; nil: it was
}

// moment is a time by the monotonic clock and by the wall clock.
type moment struct{ steady, clock time.Time }

func (m moment) age(now func() time.Time) time.Duration {
	return max(time.Since(m.steady), now().Round(0).Sub(m.clock))
}

func (c *contact) begin(now func() time.Time) {
	c.now = now
	c.base = c.ask()
}

// ask is the time of a question whose answer will confirm the state.
func (c *contact) ask() moment { return moment{time.Now(), c.now().Round(0)} }

// confirm records that the state was confirmed by the answer to a question asked at that time.
func (c *contact) confirm(asked moment) {
	for {
		last := c.last.Load()
		if last != nil && !last.steady.Before(asked.steady) || c.last.CompareAndSwap(last, &asked) {
			return
		}
	}
}

// Age is how old the local state may be. Until a quorum confirms the state after a start, its
// age counts from the newest command in it, by the wall clock: a restart must not make a state
// younger.
func (n *Node) Age(view *fsm.View) time.Duration {
	if last := n.contact.last.Load(); last != nil {
		return last.age(n.contact.now)
	}
	return max(n.contact.base.age(n.contact.now), n.Now().Sub(time.UnixMilli(view.Time())))
}

// Confirmed reports whether a quorum has confirmed the state since the start. Until then the state
// may lack what the cluster did while this node was down.
func (n *Node) Confirmed() bool { return n.contact.last.Load() != nil }

// KeepContact asks for a read barrier at regular intervals.
func (n *Node) KeepContact(ctx context.Context) {
	for pause := time.Duration(0); wait.Sleep(ctx, pause); {
		if pause = contactRetry; n.touch(ctx, contactTime) == nil || n.Confirmed() {
			pause = n.contactPause()
		}
	}
}

// AwaitCatchUp waits until a quorum has confirmed the state for the first time since the start. It returns early if
// there is no quorum.
func (n *Node) AwaitCatchUp(ctx context.Context) {
	if !n.Confirmed() && n.AwaitQuorum(ctx) {
		_ = n.touch(ctx, catchUpTime) // the node's health shows the error
	}
}

// contactPause is contactEvery, or longer if each barrier costs a host's log an entry. A node that
// is cut off then uses keys for up to a 60th less than the policy allows, and never for longer.
func (n *Node) contactPause() time.Duration {
	cluster, ok := n.View().Cluster()
	log, hosted := n.HostLog()
	if !ok || !hosted || log.ReadsAreFree(func(peer replog.Peer) bool {
		var id dkek.NodeID
		return DecodeID(id[:], peer.ID) && n.Reachable(id)
	}) {
		return contactEvery
	}
	return max(contactEvery, cluster.Policy.StaleTime()/60)
}

// touch asks for one read barrier.
func (n *Node) touch(ctx context.Context, wait time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, n.Stretch(wait))
	defer cancel()
	_, err := n.Consistent(ctx)
	if err != nil {
		n.contact.why.Store(&err)
	} else {
		n.contact.why.Store(nil)
	}
	return err
}

// Overdue returns an [ErrStale] if the use of a key would find the state too old, as far as this node
// knows without a question. It is for a node that was in contact since its start, or whose host was
// restored.
func (n *Node) Overdue(view *fsm.View) error {
	cluster, _ := view.Cluster()
	limit, age, why := cluster.Policy.StaleTime(), n.Age(view), n.contact.why.Load()
	if why == nil || age <= limit || age <= n.contactPause()+n.Stretch(contactTime) { // the next question may be answered
		return nil
	}
	return tooOld(age, limit, *why)
}

func tooOld(age, limit time.Duration, why error) error {
	return fmt.Errorf("%w: the last was %v ago, the policy allows %v: %w", ErrStale, words.Duration(age.Round(time.Second)), words.Duration(limit), why)
}

// Fresh returns a state that may be acted on, and how old it may be, or
// [ErrStale] or [ErrFenced].
func (n *Node) Fresh(ctx context.Context) (*fsm.View, time.Duration, error) {
	if err := n.Fenced(); err != nil {
		return nil, 0, err
	}
	view, err := n.Known(ctx)
	if err != nil {
		return nil, 0, err
	}
	if n.restorePending() { // the others may have given it up, and revoked what it allows
		if err := n.awaitRestore(ctx); err != nil {
			return nil, 0, err
		}
		view = n.View()
	}
	cluster, _ := view.Cluster()
	limit := cluster.Policy.StaleTime()
	age := n.Age(view)
	if age <= limit {
		return view, age, nil
	}
	n.AwaitQuorum(ctx)
	if err := n.touch(ctx, contactRetry); err != nil {
		return nil, age, tooOld(age, limit, err)
	}
	return n.View(), 0, nil
}

// awaitRestore waits a little for the first leader after a restore, however long there has been none: the other members
// may just have started.
func (n *Node) awaitRestore(ctx context.Context) error {
	election, cancel := context.WithTimeout(ctx, n.Stretch(contactTime))
	defer cancel()
	for !n.isLed() && wait.Sleep(election, contactRetry/20) {
	}
	return n.touch(ctx, contactRetry)
}

func (n *Node) restorePending() bool {
	if m := n.membership.Load(); m != nil && !n.Confirmed() {
		own, ok := m.Log.(*replog.Raft)
		return ok && own.RestorePending()
	}
	return false
}

// Known returns the local state. After a start the state may be empty, or a client or a key's
// newest version may be missing, as the log was read only in part. So Known first waits for a
// read barrier if the state is empty, or if there is a leader and no quorum has confirmed the
// state yet. If the program around this node was restored, no quorum will: the state from before is
// then used as without a quorum.
func (n *Node) Known(ctx context.Context) (*fsm.View, error) {
	view := n.View()
	_, some := view.Cluster()
	if some && (n.Confirmed() || !n.isLed()) {
		return view, nil
	}
	n.AwaitQuorum(ctx) // an election can take longer than touch waits
	if err := n.touch(ctx, contactRetry); err != nil {
		if putBack := (*hostlog.HostRestoredError)(nil); errors.As(err, &putBack) {
			view = n.View()
			if _, some = view.Cluster(); some {
				return view, nil
			}
			return nil, err // waiting does not help
		}
		if some {
			return nil, fmt.Errorf("%w: %w", ErrCatchingUp, err)
		}
		if why := n.hostErr(); why != nil {
			return nil, why
		}
		return nil, fmt.Errorf("%w: %w", ErrNothingYet, err)
	}
	view = n.View()
	if _, ok := view.Cluster(); !ok {
		return nil, ErrNothingYet
	}
	return view, nil
}

// isLed reports whether there is a leader. Unlike the answer of HasQuorum, this is known before
// the first entry is read.
func (n *Node) isLed() bool {
	_, ok := n.Leader()
	return ok
}
