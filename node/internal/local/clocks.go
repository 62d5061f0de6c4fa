package local

import (
	"fmt"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// Ceremonies and join tokens expire, so a wrong clock on one member can make them fail. Each member
// therefore includes its clock in its [StatusReport], and this file compares those clocks with each
// other and with the log time. It uses two measures, both positive for a clock that is ahead:
//
//   - An offset is the difference from this node's clock.
//   - A skew is the difference from the agreed time (agreed_time.go), which is taken to be correct.

const (
	// clockSkewTolerance is the largest skew that causes no warning. It is well above the error
	// that network delay introduces, and well below the usual lifetime of a ceremony or join token.
	clockSkewTolerance = 10 * time.Second

	// maxClockOffset bounds the offset that a member can claim, so that the sum or difference of
	// two offsets cannot overflow a time.Duration.
	maxClockOffset = 100 * 365 * 24 * time.Hour
)

// memberClock describes the clock of one member.
type memberClock struct {
	name   string // the member's name
	offset time.Duration
}

// ClockComparison is a comparison of the members' clocks at one moment. It is used to report
// wrong clocks. It plays no part in deciding whether something has expired: see [Node.ExpiryTime].
type ClockComparison struct {
	members      []memberClock // the known clocks, including this node's, sorted by name
	agreed       time.Time     // the agreed time of the comparison
	MedianOffset time.Duration // how far the median clock is ahead of this node's clock
	disagree     bool          // most clocks are known, but no majority agrees
	LogTimeSkew  time.Duration // how far the log time is ahead of the median; 0 if there is no log time
	floor        time.Time     // a time that the cluster takes to have passed
	canReset     bool          // the command version has [fsm.TimeReset]
}

// ClockComparison compares the clocks of the members in view, using their cached status reports. It
// omits the members that did not report a clock when they were last polled.
func (n *Node) ClockComparison(view *fsm.View) ClockComparison {
	poll := n.tallyClocks(view)
	median := poll.median(poll.own)
	c := ClockComparison{
		agreed: poll.agreed, MedianOffset: clampOffset(median.Sub(poll.own)), disagree: poll.isDisputed,
		floor: time.UnixMilli(n.CurrentLogTime(view)), canReset: view.CommandVersion() >= fsm.TimeResetSince,
	}
	if view.Time() != 0 {
		c.LogTimeSkew = time.UnixMilli(view.Time()).Sub(poll.agreed)
	}
	for _, m := range SortedMembers(view) {
		clock := memberClock{name: m.Name}
		if m.ID != n.ID() {
			cached := n.CachedReport(m.ID)
			hasClock := cached.responded && cached.Report.ClockMillis != 0
			if !hasClock {
				continue
			}
			clock.offset = clampOffset(cached.clockOrigin.Sub(poll.own))
		}
		c.members = append(c.members, clock)
	}
	return c
}

func clampOffset(d time.Duration) time.Duration { return min(max(d, -maxClockOffset), maxClockOffset) }

// isStale reports whether a clock with the given skew is behind a time that is known to have passed.
func (c *ClockComparison) isStale(skew time.Duration) bool {
	return c.floor.Sub(c.agreed.Add(skew)) > clockSkewTolerance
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
	warnings := c.wrongClockWarnings()
	if c.disagree {
		warnings = []string{c.disagreementWarning()}
	}

	if c.isStale(0) { // or most clocks were ahead before
		remedy := hints.For(cause.ClusterTimeAhead)
		if !c.canReset {
			remedy = hints.For(cause.NotUpgraded)
		}
		warnings = append(warnings, fmt.Sprintf("most members' clocks are %s the cluster's time, %s, "+
			"by which clients and approvals expire: set the clocks (timedatectl). If they are right, %s",
			describeSkew(c.agreed.Sub(c.floor)), c.floor.UTC().Format(time.RFC3339), remedy))
	}
	return warnings
}

// wrongClockWarnings returns a warning for each member whose skew exceeds [clockSkewTolerance].
func (c *ClockComparison) wrongClockWarnings() []string {
	var warnings []string
	for _, m := range c.members {
		skew := c.skew(m)
		mayBeRight := c.isStale(0) && !c.isStale(skew)
		if skew.Abs() <= clockSkewTolerance || mayBeRight {
			continue
		}
		effect := "it is outvoted, but may accept ceremonies that have expired"
		if skew > 0 {
			effect = "it is outvoted, but may refuse ceremonies as expired. If it is right, the others are stale"
		}
		warnings = append(warnings, fmt.Sprintf("%s's clock is %s most members' clocks; %s: "+
			"correct the clock that is wrong, and check time synchronisation (timedatectl)",
			m.name, describeSkew(skew), effect))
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
			"(offsets from the responding node's clock: %s). A node whose clock is ahead may refuse clients "+
			"as expired: correct the wrong clocks, and check their time synchronisation (timedatectl)",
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
