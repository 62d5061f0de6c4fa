package state

import (
	"cmp"
	"iter"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
)

// Countdowns measures the waiting periods of deletions in running time, by the monotonic clock, so that no wall clock
// can shorten or extend them. A countdown starts when the node applies the command that sets a version's deadline.
// Versions whose deadlines fall in the same second share the countdown that ends last.
type Countdowns struct {
	mu         sync.Mutex          // guards the following fields
	view       *fsm.View           // the newest state whose deletions have been observed
	byDeadline map[int64]countdown // see deadlineOf
	incomplete bool                // view may have deletions that came with a snapshot, and have no countdown
}

type countdown struct {
	index uint64 // of the last command that set the deadline; 0 if the node did not apply one
	end   time.Time
}

// A SavedCountdown is a countdown in the form that is stored and sent to other members.
type SavedCountdown struct {
	Deadline   int64  `cbor:"1,keyasint"` // in Unix seconds
	Index      uint64 `cbor:"2,keyasint"`
	LeftMillis int64  `cbor:"3,keyasint"`
}

// deadlineOf returns the key of v's countdown.
func deadlineOf(v *fsm.Version) int64 { return v.DeleteAfter / 1000 }

// periodOf returns the waiting period of v. If the row does not record it, the result is right only if view is the
// state in which the deadline was set.
func periodOf(view *fsm.View, v *fsm.Version) time.Duration {
	return time.Duration(cmp.Or(v.DeleteWait, v.DeleteAfter-view.Time())) * time.Millisecond
}

// observe starts a countdown for each deadline that a command has set. after is the state after that command.
func (c *Countdowns) observe(after *fsm.View, changes []fsm.Change) {
	c.mu.Lock()
	defer c.mu.Unlock()
	before := c.view
	c.view = after
	started := map[int64]time.Time{}
	for _, change := range changes {
		if change.Table != fsm.TableVersions {
			continue
		}
		ref, _ := change.Version()
		v, ok := after.Version(ref.Key, ref.N)
		if !ok || v.State != fsm.Pending || c.byDeadline[deadlineOf(v)].index >= after.Index() {
			continue // no deletion, or one that is being replayed
		}
		if old, ok := before.Version(ref.Key, ref.N); !ok || old.DeleteAfter != v.DeleteAfter {
			deadline := deadlineOf(v)
			ends := []time.Time{time.Now().Add(periodOf(after, v)), started[deadline], c.byDeadline[deadline].end}
			started[deadline] = slices.MaxFunc(ends, time.Time.Compare)
		}
	}
	for deadline, end := range started {
		c.byDeadline[deadline] = countdown{after.Index(), end}
	}
}

// observeSnapshot records that the state was replaced as a whole.
func (c *Countdowns) observeSnapshot(view *fsm.View) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.view, c.incomplete = view, true
}

// endLocked returns the end of v's countdown. If v has none, it must wait for its whole period, or for at least
// the policy's if its own is unknown.
func (c *Countdowns) endLocked(v *fsm.Version) time.Time {
	if known, ok := c.byDeadline[deadlineOf(v)]; ok {
		return known.end
	}
	period := periodOf(c.view, v)
	if cluster, ok := c.view.Cluster(); ok && v.DeleteWait == 0 {
		period = max(period, cluster.Policy.DeleteTime())
	}
	return time.Now().Add(period)
}

// Left returns the running time that the pending version v still has to wait.
func (c *Countdowns) Left(v *fsm.Version) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return max(time.Until(c.endLocked(v)), 0)
}

// Finished returns the pending versions whose countdowns have ended, in the order of their deadlines. It also returns
// the time until the next countdown ends, or 0 if there is none.
func (c *Countdowns) Finished() (versions iter.Seq[*fsm.Version], untilNext time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	view, finished, last := c.view, map[int64]bool{}, int64(-1)
	for deadline, count := range c.byDeadline {
		if left := time.Until(count.end); left <= 0 {
			finished[deadline], last = true, max(last, deadline)
		} else if untilNext == 0 || left < untilNext {
			untilNext = left
		}
	}
	return func(yield func(*fsm.Version) bool) {
		for v := range view.PendingVersions() {
			if deadlineOf(v) > last || (finished[deadlineOf(v)] && !yield(v)) {
				return
			}
		}
	}, untilNext
}

// Reconcile starts the countdowns of deletions that came with a snapshot, and discards those that precede all pending
// deletions. Call it only once the saved countdowns have been merged and the log has been replayed.
func (c *Countdowns) Reconcile() {
	c.mu.Lock()
	defer c.mu.Unlock()
	var first *fsm.Version
	for v := range c.view.PendingVersions() {
		if first == nil {
			first = v
		}
		if !c.incomplete {
			break
		}
		c.byDeadline[deadlineOf(v)] = countdown{c.byDeadline[deadlineOf(v)].index, c.endLocked(v)}
	}
	c.incomplete = false
	maps.DeleteFunc(c.byDeadline, func(deadline int64, _ countdown) bool {
		return first == nil || deadline < deadlineOf(first)
	})
}

// Save returns up to limit countdowns, with the earliest deadline first.
func (c *Countdowns) Save(limit int) (saved []SavedCountdown) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, deadline := range slices.Sorted(maps.Keys(c.byDeadline))[:min(limit, len(c.byDeadline))] {
		count := c.byDeadline[deadline]
		leftMillis := max(time.Until(count.end)+time.Millisecond-1, 0).Milliseconds() // rounded up
		saved = append(saved, SavedCountdown{deadline, count.index, leftMillis})
	}
	return saved
}

// Merge shortens each countdown as far as at least quorum of the lists agree. The lists are results of
// [Countdowns.Save], from an earlier process or from other members.
func (c *Countdowns) Merge(quorum int, lists ...[]SavedCountdown) {
	c.mu.Lock()
	defer c.mu.Unlock()
	claims := map[int64][]SavedCountdown{}
	for _, list := range lists {
		for i, saved := range list {
			isRepeated := i > 0 && saved.Deadline <= list[i-1].Deadline
			if isRepeated {
				break // a member has one vote
			}
			if saved.Index >= c.byDeadline[saved.Deadline].index { // otherwise the deadline has been set again since
				claims[saved.Deadline] = append(claims[saved.Deadline], saved)
			}
		}
	}
	for deadline, list := range claims {
		if len(list) < quorum {
			continue
		}
		slices.SortFunc(list, func(a, b SavedCountdown) int { return cmp.Compare(a.LeftMillis, b.LeftMillis) })
		agreed := list[quorum-1]
		end := time.Now().Add(time.Duration(agreed.LeftMillis) * time.Millisecond)
		if known, ok := c.byDeadline[deadline]; !ok {
			c.byDeadline[deadline] = countdown{agreed.Index, end}
		} else if end.Before(known.end) {
			c.byDeadline[deadline] = countdown{known.index, end}
		}
	}
}
