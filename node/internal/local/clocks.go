package local

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

const (
	// clockPollInterval is how often a node asks the others for their clocks.
	clockPollInterval = 10 * time.Second
	// clockSkewTolerance is how far a clock may be off before a warning says so: far more than an
	// answer takes, far less than the time after which anything expires.
	clockSkewTolerance = 10 * time.Second
	// maxClockOffset bounds the difference that a member can report, so that sums of times do not
	// overflow.
	maxClockOffset = 100 * 365 * 24 * time.Hour
)

// memberClock says how far a member's clock is ahead of this node's.
type memberClock struct {
	name     string
	isLeader bool
	offset   time.Duration
}

// ClockComparison compares the clocks of the members that answer. It decides only from when an expiry
// counts: holders check an expiry against the log's time and their own clock.
type ClockComparison struct {
	members        []memberClock // by name, this node's among them
	now            time.Time     // by this node's clock
	MedianOffset   time.Duration // ahead of this node's clock
	majorityAgrees bool          // more than half of them are near the median
	LogTimeSkew    time.Duration // the log's time, ahead of the median
}

// StartClockPolling asks the members for their clocks every clockPollInterval. Without it, an expiry
// would count from old answers where nobody looks at the status.
func (n *Node) StartClockPolling() {
	n.Go(func(ctx context.Context) {
		tick := wait.Tick(clockPollInterval)
		for {
			n.RefreshReports(ctx, n.View())
			select {
			case <-ctx.Done():
				return
			case <-tick:
				tick = wait.Tick(clockPollInterval)
			}
		}
	})
}

// estimateClockOffset is how far a member's clock is ahead of this node's. The answer is taken to travel
// for half of the round trip.
func estimateClockOffset(said int64, asked time.Time, trip time.Duration) time.Duration {
	ahead := time.UnixMilli(said).Sub(asked.Add(trip / 2))
	return min(max(ahead, -maxClockOffset), maxClockOffset)
}

// ClockComparison returns the members' clocks as last heard.
func (n *Node) ClockComparison(view *fsm.View) ClockComparison {
	c := ClockComparison{now: n.Now()}
	leader := ""
	if peer, ok := n.Leader(); ok {
		leader = peer.ID
	}
	for _, m := range SortedMembers(view) {
		clock := memberClock{name: m.Name, isLeader: m.ID.String() == leader}
		if m.ID != n.ID() {
			last := n.CachedReport(m.ID)
			if !last.responded || last.Report.ClockMillis == 0 {
				continue
			}
			clock.offset = last.clockOffset
		}
		c.members = append(c.members, clock)
	}
	c.computeSkew(view.Time())
	return c
}

func (c *ClockComparison) computeSkew(logTime int64) {
	if len(c.members) == 0 {
		c.members = []memberClock{{}} // no member yet: its own clock alone
	}
	byTime := slices.SortedFunc(slices.Values(c.members), func(x, y memberClock) int { return cmp.Compare(x.offset, y.offset) })
	half := len(byTime) / 2
	c.MedianOffset = byTime[half].offset
	if len(byTime)%2 == 0 {
		c.MedianOffset = (byTime[half-1].offset + byTime[half].offset) / 2
	}
	near := 0
	for _, m := range c.members {
		if c.skew(m).Abs() <= clockSkewTolerance {
			near++
		}
	}
	c.majorityAgrees = near > len(c.members)/2
	if logTime != 0 {
		c.LogTimeSkew = time.UnixMilli(logTime).Sub(c.now.Add(c.MedianOffset))
	}
}

// skew is how far a clock is ahead of the median.
func (c *ClockComparison) skew(m memberClock) time.Duration { return m.offset - c.MedianOffset }

// SkewSeconds is how far the clock of the member with this name is ahead of the median; nil if
// the clock is not known.
func (c *ClockComparison) SkewSeconds(name string) *float64 {
	for _, m := range c.members {
		if m.name == name {
			seconds := c.skew(m).Seconds()
			return &seconds
		}
	}
	return nil
}

// Warnings says which clocks are wrong, by how much, and what to do about it.
func (c *ClockComparison) Warnings() []string {
	var said, spread []string
	leads := time.Duration(0) // how far the leader's clock moves the log's time ahead
	for _, m := range c.members {
		if m.isLeader {
			leads = max(c.skew(m), 0)
		}
		spread = append(spread, m.name+" "+formatSignedDuration(m.offset))
		if off := c.skew(m); c.majorityAgrees && off.Abs() > clockSkewTolerance {
			follows := ""
			if m.isLeader {
				follows = ", and it leads, so that the log's time follows it"
			}
			said = append(said, fmt.Sprintf("%s's clock is %s most members' clocks%s: "+
				"set it, and see on %s why its time synchronisation does not (timedatectl)", m.name, describeSkew(off), follows, m.name))
		}
	}
	if !c.majorityAgrees {
		said = append(said, fmt.Sprintf("the members' clocks differ, and no majority of them agrees (compared with the clock of the node that answers: %s): "+
			"set the wrong ones, and see why their time synchronisation does not (timedatectl)", strings.Join(spread, ", ")))
	}
	if c.LogTimeSkew-leads > clockSkewTolerance {
		until := c.now.Add(c.MedianOffset + c.LogTimeSkew).UTC().Format(time.RFC3339)
		said = append(said, fmt.Sprintf("the log's time is %s most members' clocks, and never goes back: "+
			"until these reach it, at %s, what is opened now lasts that much longer (docs/repair/repair-start.md#correct-a-clock)", describeSkew(c.LogTimeSkew), until))
	}
	return said
}

// describeSkew is a difference in words: "1 hour ahead of", "20 seconds behind".
func describeSkew(d time.Duration) string {
	if d < 0 {
		return words.Duration((-d).Round(time.Second)) + " behind"
	}
	return words.Duration(d.Round(time.Second)) + " ahead of"
}

func formatSignedDuration(d time.Duration) string {
	if d = d.Round(time.Second); d > 0 {
		return "+" + words.Duration(d)
	}
	return words.Duration(d)
}
