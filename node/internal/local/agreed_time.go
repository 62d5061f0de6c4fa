package local

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// The agreed time is the median of this node's clock and the other voters' clocks, so one wrong clock among three has
// no effect on it. Of two middle clocks the earlier one counts, because a time that is ahead does lasting harm,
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

	// maxDeletionSpread is the largest [clockPoll.spread] at which keys are deleted. It allows for years of drift at
	// a site without NTP.
	maxDeletionSpread = time.Hour
)

// clockState holds what a node knows about the time.
type clockState struct {
	startedAt time.Time                 // by the monotonic clock
	skipped   atomic.Int64              // nanoseconds that a test has added to the uptime
	poll      atomic.Pointer[clockPoll] // never nil
	history   timeHistory
}

// clockPoll is the immutable result of polling the clocks.
type clockPoll struct {
	members     int           // the number of members at the time
	own         time.Time     // the origin of this node's clock
	others      []time.Time   // the known origins of the other voters' clocks, sorted
	rank        int           // the position of the median among all known clocks, from 0
	majority    int           // the number of clocks that form a majority
	hasMajority bool          // more than half of the clocks are known
	spread      time.Duration // if so, more than half of the clocks are within this distance of the median
	agreed      time.Time     // the agreed time at the end of the poll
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

// CurrentLogTime estimates the log time that a command would get now, in Unix milliseconds. Clients expire by this
// time. It is the agreed time, unless the node knows that a later time has passed, as after a boot with stale clocks.
func (n *Node) CurrentLogTime(view *fsm.View) int64 {
	return max(n.AgreedTime().UnixMilli(), n.timeFloor(view))
}

// AwaitAgreedTime is like [Node.AgreedTime], but first polls the clocks if the readings are outdated or too few. It
// returns false if most clocks are still unknown, so that a wrong clock on this node would not be outvoted.
//
// A host's log can commit while most members are down, so there the clocks that respond must suffice.
func (n *Node) AwaitAgreedTime(ctx context.Context) (time.Time, bool) {
	own, uptime := n.readClock()
	poll := n.clocks.poll.Load()
	_, isHosted := n.HostLog()
	if (poll.hasMajority || isHosted) && !poll.isOutdated(n.View(), own) {
		return poll.median(own).Add(uptime), true
	}
	poll = n.pollClocks(ctx, 0)
	return poll.agreed, poll.hasMajority || isHosted
}

// StampTime returns the time with which this node, as the leader, stamps a command.
func (n *Node) StampTime(view *fsm.View) time.Time {
	now, ok := n.AwaitAgreedTime(n.ctx)
	if !ok {
		return time.UnixMilli(n.timeFloor(view))
	}
	return maxTime(now, time.UnixMilli(n.record(view).Expiry))
}

// DeletionTime returns the agreed time from fresh readings, for starting or ending the waiting period of a deletion.
// It returns an [fsm.Error] if the clocks are far apart, or are known to be stale.
func (n *Node) DeletionTime(ctx context.Context) (time.Time, error) {
	problem := "no majority of the members' clocks agrees"
	for _, maxAge := range []time.Duration{clockPrecision, 0} { // the clocks may just have been corrected
		poll := n.pollClocks(ctx, maxAge)
		if !poll.hasMajority || poll.spread > maxDeletionSpread {
			continue
		}
		if skew := poll.agreed.Sub(time.UnixMilli(n.timeFloor(n.View()))); skew < -clockSkewTolerance {
			problem = "most members' clocks are " + describeSkew(skew) + " the cluster's log time"
			continue
		}
		if stepped := &n.clocks.history.stepped; stepped.Load() {
			// The query makes the members record the step now. Otherwise they would also delay this deletion.
			_, _ = n.CollectDeletionDelays(ctx, n.View())
			stepped.Store(false)
		}
		return poll.agreed, nil
	}
	return time.Time{}, &fsm.Error{Code: fsm.WrongState, Message: "cannot measure the waiting period of a deletion, " +
		"because " + problem + ": correct the clocks (timedatectl), or see docs/repair/repair-start.md#correct-a-clock"}
}

// StartClockPolling starts a goroutine that polls the members for their status reports, and thus their clocks. It
// polls at once if this node's clock is set, so that the step is on the disk before the next power cut.
func (n *Node) StartClockPolling() {
	Handle(n, delaysMethod, n.handleDelays)
	n.Go(func(ctx context.Context) {
		for {
			isStarting := !n.ConfirmedSinceStart()
			poll := n.pollClocks(ctx, 0)
			due := wait.AfterAligned(clockPollInterval)
			for mustPoll := false; !mustPoll; {
				select {
				case <-ctx.Done():
					return
				case <-due:
					mustPoll = true
				case <-wait.AfterAligned(clockPrecision):
					own, _ := n.readClock()
					mustPoll = isStarting || !poll.hasMajority || poll.isOutdated(n.View(), own)
				}
			}
		}
	})
}

// pollClocks polls the members whose readings are older than maxAge, and publishes the result. It also updates the
// node's [timeHistory], which may write to the disk.
func (n *Node) pollClocks(ctx context.Context, maxAge time.Duration) *clockPoll {
	// While the node replays its log, its state may list too few voters and deletions.
	isCurrent := n.ConfirmedSinceStart() || n.IsLeader()
	view := n.View()
	n.refreshReportsOlderThan(ctx, view, maxAge)
	poll := n.tallyClocks(view)
	n.clocks.poll.Store(poll)
	if isCurrent && poll.hasMajority {
		n.updateHistory()
	}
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
	if floor := time.UnixMilli(n.timeFloor(view)); floor.Sub(poll.median(own).Add(uptime)) > clockSkewTolerance {
		poll.rank = (len(poll.others) + 1) / 2
	}
	median := poll.median(own)
	poll.majority, poll.agreed = voters/2+1, median.Add(uptime)
	distances := []time.Duration{own.Sub(median).Abs()}
	for _, origin := range poll.others {
		distances = append(distances, origin.Sub(median).Abs())
	}
	slices.Sort(distances)
	if poll.hasMajority = len(distances) >= poll.majority; poll.hasMajority {
		poll.spread = distances[poll.majority-1]
	}
	return poll
}
