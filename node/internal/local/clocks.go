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
	// clocksEvery is how often a node asks the others for their clocks.
	clocksEvery = 10 * time.Second
	// clocksApart is how far a clock may be off before a warning says so: far more than an
	// answer takes, far less than the time after which anything expires.
	clocksApart = 10 * time.Second
	// clockLimit bounds the difference that a member can report, so that sums of times do not
	// overflow.
	clockLimit = 100 * 365 * 24 * time.Hour
)

// memberClock says how far a member's clock is ahead of this node's.
type memberClock struct {
	name  string
	leads bool
	ahead time.Duration
}

// Clocks compares the clocks of the members that answer. It decides only from when an expiry
// counts: holders check an expiry against the log's time and their own clock.
type Clocks struct {
	at     []memberClock // by name, this node's among them
	now    time.Time     // by this node's clock
	Median time.Duration // ahead of this node's clock
	agree  bool          // more than half of them are near the median
	Log    time.Duration // the log's time, ahead of the median
}

// CompareClocks asks the members for their clocks every clocksEvery. Without it, an expiry
// would count from old answers where nobody looks at the status.
func (n *Node) CompareClocks() {
	n.Run(func(ctx context.Context) {
		tick := wait.Tick(clocksEvery)
		for {
			n.RefreshReports(ctx, n.View())
			select {
			case <-ctx.Done():
				return
			case <-tick:
				tick = wait.Tick(clocksEvery)
			}
		}
	})
}

// clockAhead is how far a member's clock is ahead of this node's. The answer is taken to travel
// for half of the round trip.
func clockAhead(said int64, asked time.Time, trip time.Duration) time.Duration {
	ahead := time.UnixMilli(said).Sub(asked.Add(trip / 2))
	return min(max(ahead, -clockLimit), clockLimit)
}

// Clocks returns the members' clocks as last heard.
func (n *Node) Clocks(view *fsm.View) Clocks {
	c := Clocks{now: n.Now()}
	leader := ""
	if peer, ok := n.Leader(); ok {
		leader = peer.ID
	}
	for _, m := range MembersByName(view) {
		clock := memberClock{name: m.Name, leads: m.ID.String() == leader}
		if m.ID != n.ID() {
			last := n.LastReport(m.ID)
			if !last.lives || last.Report.Clock == 0 {
				continue
			}
			clock.ahead = last.ahead
		}
		c.at = append(c.at, clock)
	}
	c.compare(view.Time())
	return c
}

func (c *Clocks) compare(logTime int64) {
	if len(c.at) == 0 {
		c.at = []memberClock{{}} // no member yet: its own clock alone
	}
	byTime := slices.SortedFunc(slices.Values(c.at), func(x, y memberClock) int { return cmp.Compare(x.ahead, y.ahead) })
	half := len(byTime) / 2
	c.Median = byTime[half].ahead
	if len(byTime)%2 == 0 {
		c.Median = (byTime[half-1].ahead + byTime[half].ahead) / 2
	}
	near := 0
	for _, m := range c.at {
		if c.off(m).Abs() <= clocksApart {
			near++
		}
	}
	c.agree = near > len(c.at)/2
	if logTime != 0 {
		c.Log = time.UnixMilli(logTime).Sub(c.now.Add(c.Median))
	}
}

// off is how far a clock is ahead of the median.
func (c *Clocks) off(m memberClock) time.Duration { return m.ahead - c.Median }

// OffSeconds is how far the clock of the member with this name is ahead of the median; nil if
// the clock is not known.
func (c *Clocks) OffSeconds(name string) *float64 {
	for _, m := range c.at {
		if m.name == name {
			seconds := c.off(m).Seconds()
			return &seconds
		}
	}
	return nil
}

// Wrong says which clocks are wrong, by how much, and what to do about it.
func (c *Clocks) Wrong() []string {
	var said, spread []string
	leads := time.Duration(0) // how far the leader's clock moves the log's time ahead
	for _, m := range c.at {
		if m.leads {
			leads = max(c.off(m), 0)
		}
		spread = append(spread, m.name+" "+signed(m.ahead))
		if off := c.off(m); c.agree && off.Abs() > clocksApart {
			follows := ""
			if m.leads {
				follows = ", and it leads, so that the log's time follows it"
			}
			said = append(said, fmt.Sprintf("%s's clock is %s most members' clocks%s: "+
				"set it, and see on %s why its time synchronisation does not (timedatectl)", m.name, apart(off), follows, m.name))
		}
	}
	if !c.agree {
		said = append(said, fmt.Sprintf("the members' clocks differ, and no majority of them agrees (compared with the clock of the node that answers: %s): "+
			"set the wrong ones, and see why their time synchronisation does not (timedatectl)", strings.Join(spread, ", ")))
	}
	if c.Log-leads > clocksApart {
		until := c.now.Add(c.Median + c.Log).UTC().Format(time.RFC3339)
		said = append(said, fmt.Sprintf("the log's time is %s most members' clocks, and never goes back: "+
			"until these reach it, at %s, what is opened now lasts that much longer (docs/repair/repair-start.md#correct-a-clock)", apart(c.Log), until))
	}
	return said
}

// apart is a difference in words: "1 hour ahead of", "20 seconds behind".
func apart(d time.Duration) string {
	if d < 0 {
		return words.Duration((-d).Round(time.Second)) + " behind"
	}
	return words.Duration(d.Round(time.Second)) + " ahead of"
}

func signed(d time.Duration) string {
	if d = d.Round(time.Second); d > 0 {
		return "+" + words.Duration(d)
	}
	return words.Duration(d)
}
