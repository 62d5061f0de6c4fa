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

// Ceremonies and join tokens expire, so a wrong clock on one member can make them fail. Each member
// therefore includes its clock in its [StatusReport], and this file compares those clocks with each
// other and with the log time. It uses two measures, both positive for a clock that is ahead:
//
//   - An offset is the difference from this node's clock.
//   - A skew is the difference from the median of the members' clocks, which is taken to be correct.

const (
	// clockPollInterval is how often a node polls the other members for their clocks.
	clockPollInterval = 10 * time.Second

	// clockSkewTolerance is the largest skew that causes no warning. It is well above the error
	// that network delay introduces, and well below the usual lifetime of a ceremony or join token.
	clockSkewTolerance = 10 * time.Second

	// maxClockOffset bounds the offset that a member can claim, so that the sum or difference of
	// two offsets cannot overflow a time.Duration.
	maxClockOffset = 100 * 365 * 24 * time.Hour
)

// memberClock describes the clock of one member.
type memberClock struct {
	name     string // the member's name
	isLeader bool
	offset   time.Duration
}

// ClockComparison is a comparison of the members' clocks at one moment. It is used to report
// wrong clocks, and to choose expiry times in [Node.ComputeExpiry]. It plays no part in deciding
// whether something has expired: a node checks that against the log time and its own clock.
type ClockComparison struct {
	members        []memberClock // the known clocks, including this node's, sorted by name
	now            time.Time     // time of the comparison, by this node's clock
	MedianOffset   time.Duration // how far the median clock is ahead of this node's clock
	majorityAgrees bool          // more than half of the known clocks have a tolerable skew
	LogTimeSkew    time.Duration // how far the log time is ahead of the median; 0 if there is no log time
}

// StartClockPolling starts a goroutine that refreshes the members' status reports, and thus their
// clocks, every [clockPollInterval]. Without it, expiry times would be computed from outdated
// offsets in a cluster whose status nobody requests.
func (n *Node) StartClockPolling() {
	n.Go(func(ctx context.Context) {
		tick := wait.AfterAligned(clockPollInterval) // fires once, unlike time.Tick
		for {
			n.RefreshReports(ctx, n.View())
			select {
			case <-ctx.Done():
				return
			case <-tick:
				tick = wait.AfterAligned(clockPollInterval)
			}
		}
	})
}

// estimateClockOffset returns the offset of a member's clock, which read remoteMillis (in Unix
// milliseconds) during a request that this node sent at sentAt. It assumes that the member read its
// clock halfway through the round trip.
func estimateClockOffset(remoteMillis int64, sentAt time.Time, roundTrip time.Duration) time.Duration {
	offset := time.UnixMilli(remoteMillis).Sub(sentAt.Add(roundTrip / 2))
	return min(max(offset, -maxClockOffset), maxClockOffset)
}

// ClockComparison compares the clocks of the members in view, using their cached status reports. It
// omits the members that did not report a clock when they were last polled.
func (n *Node) ClockComparison(view *fsm.View) ClockComparison {
	c := ClockComparison{now: n.Now()}
	leaderID := ""
	if peer, ok := n.Leader(); ok {
		leaderID = peer.ID
	}
	for _, m := range SortedMembers(view) {
		clock := memberClock{name: m.Name, isLeader: m.ID.String() == leaderID}
		if m.ID != n.ID() {
			cached := n.CachedReport(m.ID)
			hasClock := cached.responded && cached.Report.ClockMillis != 0
			if !hasClock {
				continue
			}
			clock.offset = cached.clockOffset
		}
		c.members = append(c.members, clock)
	}
	c.computeSkew(view.Time())
	return c
}

// computeSkew sets MedianOffset, majorityAgrees and LogTimeSkew from c.members and the log time,
// which is in Unix milliseconds and is 0 if the state is empty.
func (c *ClockComparison) computeSkew(logTime int64) {
	if len(c.members) == 0 {
		// The view does not list this node, as before it has joined or loaded its state. Use its own
		// clock alone, whose offset is zero.
		c.members = []memberClock{{}}
	}

	byOffset := slices.SortedFunc(slices.Values(c.members), func(x, y memberClock) int {
		return cmp.Compare(x.offset, y.offset)
	})
	mid := len(byOffset) / 2
	c.MedianOffset = byOffset[mid].offset
	if len(byOffset)%2 == 0 {
		c.MedianOffset = (byOffset[mid-1].offset + byOffset[mid].offset) / 2
	}

	agreeing := 0
	for _, m := range c.members {
		if c.skew(m).Abs() <= clockSkewTolerance {
			agreeing++
		}
	}
	c.majorityAgrees = agreeing > len(c.members)/2

	if logTime != 0 {
		c.LogTimeSkew = time.UnixMilli(logTime).Sub(c.now.Add(c.MedianOffset))
	}
}

// skew returns how far m is ahead of the median clock.
func (c *ClockComparison) skew(m memberClock) time.Duration { return m.offset - c.MedianOffset }

// SkewSeconds returns how many seconds the named member's clock is ahead of the median clock, or
// nil if that member's clock is unknown.
func (c *ClockComparison) SkewSeconds(name string) *float64 {
	for _, m := range c.members {
		if m.name == name {
			seconds := c.skew(m).Seconds()
			return &seconds
		}
	}
	return nil
}

// Warnings returns messages that tell an operator which clocks are wrong, by how much, and what to
// do. It blames an individual clock only if a majority of the clocks agree, since the median cannot
// be trusted otherwise.
func (c *ClockComparison) Warnings() []string {
	var warnings []string
	if c.majorityAgrees {
		warnings = c.wrongClockWarnings()
	} else {
		warnings = []string{c.disagreementWarning()}
	}

	var leaderAhead time.Duration // the leader's skew, if it is positive
	for _, m := range c.members {
		if m.isLeader {
			leaderAhead = max(c.skew(m), 0)
		}
	}
	// The log time never goes back, so it stays ahead after a leader's fast clock has been
	// corrected. Warn about that unless the current leader's clock explains the skew.
	if c.LogTimeSkew-leaderAhead > clockSkewTolerance {
		logTime := c.now.Add(c.MedianOffset + c.LogTimeSkew).UTC().Format(time.RFC3339)
		warnings = append(warnings, fmt.Sprintf("the cluster's log time is %s most members' clocks, "+
			"and does not move backwards: until the clocks catch up, at %s, new ceremonies and join tokens "+
			"stay valid that much longer (see docs/repair/repair-start.md#correct-a-clock)",
			describeSkew(c.LogTimeSkew), logTime))
	}
	return warnings
}

// wrongClockWarnings returns a warning for each member whose skew exceeds [clockSkewTolerance].
func (c *ClockComparison) wrongClockWarnings() []string {
	var warnings []string
	for _, m := range c.members {
		skew := c.skew(m)
		if skew.Abs() <= clockSkewTolerance {
			continue
		}
		leaderNote := ""
		if m.isLeader {
			leaderNote = ", and the cluster's log time follows it because that node is the leader"
		}
		warnings = append(warnings, fmt.Sprintf("%s's clock is %s most members' clocks%s: "+
			"correct the clock, and check time synchronisation on %s (timedatectl)",
			m.name, describeSkew(skew), leaderNote, m.name))
	}
	return warnings
}

// disagreementWarning returns the warning that no majority of the clocks agrees. It lists every offset.
func (c *ClockComparison) disagreementWarning() string {
	var offsets []string
	for _, m := range c.members {
		offsets = append(offsets, m.name+" "+formatSignedDuration(m.offset))
	}
	return fmt.Sprintf(
		"the members' clocks differ, and no majority of them agrees "+
			"(offsets from the responding node's clock: %s): "+
			"correct the wrong clocks, and check their time synchronisation (timedatectl)",
		strings.Join(offsets, ", "))
}

// describeSkew formats a skew as a phrase such as "1 hour ahead of" or "20 seconds behind".
func describeSkew(d time.Duration) string {
	if d < 0 {
		return words.Duration((-d).Round(time.Second)) + " behind"
	}
	return words.Duration(d.Round(time.Second)) + " ahead of"
}

// formatSignedDuration formats d to the nearest second, with a plus sign if the result is positive.
func formatSignedDuration(d time.Duration) string {
	d = d.Round(time.Second)
	if d > 0 {
		return "+" + words.Duration(d)
	}
	return words.Duration(d)
}
