package local

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/state"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// The agreed time is the median of this node's clock and the other voters' clocks, so one wrong clock among three has
// no effect on it. Of two middle clocks the earlier one counts, because a time that is ahead does more harm,
// unless that clock is known to be stale.
//
// A clock is represented by its origin: its reading minus this node's uptime, which is monotonic. An origin changes
// only when its clock is set. A step of this node's clock therefore does not move the other members' readings, and
// the last reading of an unreachable member remains valid.

const (
	// clockPollInterval is how often a node polls the other members for their clocks.
	clockPollInterval = 10 * time.Second

	// clockPrecision bounds the error in the reading of another member's clock. It is also the polling interval
	// after a start, and the age up to which a reading counts as fresh.
	clockPrecision = time.Second
)

// clockState holds what a node knows about the time.
type clockState struct {
	startedAt time.Time                  // by the monotonic clock
	skipped   atomic.Int64               // nanoseconds that a test has added to the uptime
	poll      atomic.Pointer[clockPoll]  // never nil
	record    atomic.Pointer[timeRecord] // never nil; once loaded, only the polling goroutine replaces it
}

// clockPoll is the immutable result of polling the clocks.
type clockPoll struct {
	members      int         // the number of members at the time
	own          time.Time   // the origin of this node's clock
	others       []time.Time // the known origins of the other voters' clocks, sorted
	rank         int         // the position of the median among all known clocks, from 0
	majority     int         // the number of clocks that form a majority
	isConclusive bool        // enough clocks are known to outvote a wrong one
	isDisputed   bool        // most clocks are known, but no majority of them agrees
	isStale      bool        // the agreed time is behind a time that has certainly passed
	agreed       time.Time   // the agreed time at the end of the poll
}

// median returns the origin of the agreed time, given the origin of this node's clock. It prefers that clock if it
// cannot be told from the median, because it is read without a network delay.
func (p *clockPoll) median(own time.Time) time.Time {
	mid := p.rank
	switch {
	case mid > 0 && p.others[mid-1].Sub(own) > clockPrecision:
		return p.others[mid-1]
	case mid < len(p.others) && own.Sub(p.others[mid]) > clockPrecision:
		return p.others[mid]
	}
	return own
}

// isOutdated reports whether the number of members has changed, or this node's clock was set, since the poll.
func (p *clockPoll) isOutdated(view *fsm.View, own time.Time) bool {
	return p.members != view.Count(fsm.TableMembers) || own.Sub(p.own).Abs() > clockPrecision
}

func (c *clockState) uptime() time.Duration {
	return time.Since(c.startedAt) + time.Duration(c.skipped.Load())
}

// readClock returns the origin of this node's clock, and the uptime at which it was read.
func (n *Node) readClock() (origin time.Time, uptime time.Duration) {
	uptime = n.clocks.uptime()
	return n.Now().Round(0).Add(-uptime), uptime
}

// AgreedTime returns the agreed time. It never blocks. Until the first poll, it follows this node's clock.
func (n *Node) AgreedTime() time.Time {
	own, uptime := n.readClock()
	poll := n.clocks.poll.Load()
	if poll.isOutdated(n.View(), own) {
		n.RefreshReportsInBackground() // the other clocks may have been set too
	}
	return poll.median(own).Add(uptime)
}

// trustedTime returns the agreed time in Unix milliseconds. If the clocks are known to be stale, it continues from the
// last good reading instead, by the running time.
func (n *Node) trustedTime(view *fsm.View) int64 {
	now, record := n.AgreedTime().UnixMilli(), n.timeRecord(view)
	if record.isStale(now) {
		return max(record.Floor, record.Latest, view.Time())
	}
	return max(record.Floor-clockPrecision.Milliseconds(), now) // the floor is no more precise than its readings
}

// CurrentLogTime estimates the log time that a command would get now, in Unix milliseconds.
func (n *Node) CurrentLogTime(view *fsm.View) int64 { return max(n.trustedTime(view), view.Time()) }

// ExpiryTime returns the time by which clients, sessions and JWTs expire at this node, in Unix milliseconds. While no
// majority of the clocks agrees, or the majority is known to be stale, this node's clock counts if it is later, since
// it may be the only right one.
func (n *Node) ExpiryTime(view *fsm.View) int64 {
	now := n.trustedTime(view)
	if poll := n.clocks.poll.Load(); poll.isDisputed || poll.isStale {
		return max(now, n.Now().UnixMilli())
	}
	return now
}

// AwaitAgreedTime is like [Node.AgreedTime], but first polls the clocks if the readings are outdated or too few. It
// returns false if most clocks are still unknown, so that a wrong clock on this node would not be outvoted.
func (n *Node) AwaitAgreedTime(ctx context.Context) (time.Time, bool) {
	own, uptime := n.readClock()
	poll := n.clocks.poll.Load()
	if poll.isConclusive && !poll.isOutdated(n.View(), own) {
		return poll.median(own).Add(uptime), true
	}
	poll = n.pollClocks(ctx)
	return poll.agreed, poll.isConclusive
}

// StampTime returns the time with which this node, as the leader, stamps a command.
func (n *Node) StampTime(view *fsm.View) time.Time {
	if _, ok := n.AwaitAgreedTime(n.ctx); !ok {
		return time.UnixMilli(max(view.Time(), n.timeRecord(view).Floor))
	}
	return time.UnixMilli(n.trustedTime(view))
}

// StartClockPolling starts a goroutine that polls the members for their status reports, and thus their clocks. It
// polls at once if this node's clock is set. The goroutine also maintains [timeFile], and corrects the log time.
func (n *Node) StartClockPolling(m *Membership) {
	Handle(n, countdownsMethod, func(context.Context, *fsm.Member, Empty) ([]state.SavedCountdown, error) {
		return m.State.Countdowns.Save(maxSentCountdowns), nil
	})
	n.Go(func(ctx context.Context) {
		for leaseEnd := int64(0); ctx.Err() == nil; {
			isCurrent := n.ConfirmedSinceStart() // until then, the state may list too few voters and deletions
			poll := n.pollClocks(ctx)
			if isCurrent {
				leaseEnd = n.recordRunningTime(ctx, m, poll, leaseEnd)
				n.correctLogTime(ctx, poll)
			}
			due := wait.AfterAligned(clockPollInterval)
			for mustPoll := false; !mustPoll; {
				select {
				case <-ctx.Done():
					mustPoll = true
				case <-due:
					mustPoll = true
				case <-wait.AfterAligned(clockPrecision):
					own, _ := n.readClock()
					mustPoll = !isCurrent || !poll.isConclusive || poll.isOutdated(n.View(), own)
				}
			}
		}
		if n.ConfirmedSinceStart() {
			n.saveTimeFile(m, 0 /* lease */)
		}
	})
}

// correctLogTime sets the log time back if this node is the leader, and most clocks agree on an earlier time that is
// not stale.
func (n *Node) correctLogTime(ctx context.Context, poll *clockPoll) {
	view := n.View()
	isAhead := view.Time()-n.trustedTime(view) > clockSkewTolerance.Milliseconds()
	isAgreed := poll.isConclusive && !poll.isDisputed
	if !isAhead || !isAgreed || !n.IsLeader() || view.CommandVersion() < fsm.TimeResetSince {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, ProposeTimeout)
	defer cancel()
	if _, err := n.ProposeAsSelf(ctx, &fsm.TimeReset{}); err != nil {
		n.Logger().Info("clocks: cannot set the log time back yet, will retry", "reason", err)
	}
}

// pollClocks polls the members, and publishes the result.
func (n *Node) pollClocks(ctx context.Context) *clockPoll {
	view := n.View()
	n.PollMembers(ctx, view)
	poll := n.tallyClocks(view)
	n.clocks.poll.Store(poll)
	return poll
}

// tallyClocks evaluates the cached readings of the voters in view.
func (n *Node) tallyClocks(view *fsm.View) *clockPoll {
	own, uptime := n.readClock()
	poll := &clockPoll{members: view.Count(fsm.TableMembers), own: own}
	voters := 1 // this node's clock counts even if it has no vote
	for m := range view.Members() {
		if m.ID == n.ID() || !n.CountsForQuorum(m) {
			continue
		}
		voters++
		if origin := n.CachedReport(m.ID).clockOrigin; !origin.IsZero() {
			poll.others = append(poll.others, origin)
		}
	}
	slices.SortFunc(poll.others, time.Time.Compare)

	poll.rank = len(poll.others) / 2
	record := n.timeRecord(view)
	if record.isStale(poll.median(own).Add(uptime).UnixMilli()) {
		poll.rank = (len(poll.others) + 1) / 2
	}
	median := poll.median(own)
	poll.majority, poll.agreed = voters/2+1, median.Add(uptime)
	poll.isStale = record.isStale(poll.agreed.UnixMilli())
	agreeing := 0
	for _, origin := range append([]time.Time{own}, poll.others...) {
		if origin.Sub(median).Abs() <= clockSkewTolerance {
			agreeing++
		}
	}
	// A host's log can commit while most members are down, so there the clocks that respond must suffice.
	_, isHosted := n.HostLog()
	hasMajority := len(poll.others)+1 >= poll.majority
	poll.isConclusive, poll.isDisputed = hasMajority || isHosted, hasMajority && agreeing < poll.majority
	return poll
}
