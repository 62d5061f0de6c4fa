package local

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// leaderClockMargin is how far this node's estimate of the leader's clock may be wrong.
const leaderClockMargin = time.Second

// ComputeExpiry is when something that begins now and lasts for d expires, in the log's time. It
// counts from the latest time by which a node may check the expiry: the log's time, which
// follows the leader's clock, this node's clock, and the median of the members' clocks. The
// state refuses an expiry that is further away than most, so it is never later than that.
func (n *Node) ComputeExpiry(view *fsm.View, d, most time.Duration) int64 {
	c := n.ClockComparison(view)
	logTime, known := time.UnixMilli(view.Time()), false
	for _, m := range c.members {
		if m.isLeader {
			known = true
			logTime = maxTime(logTime, c.now.Add(m.offset))
		}
	}
	end := maxTime(maxTime(c.now, logTime), c.now.Add(c.MedianOffset)).Add(d)
	if limit := logTime.Add(most - leaderClockMargin); known && end.After(limit) {
		end = limit
	}
	return end.UnixMilli()
}

func maxTime(x, y time.Time) time.Time {
	if x.After(y) {
		return x
	}
	return y
}

// addClockWarnings adds to an error about an expiry which clocks are wrong: the expiry may have been
// set by one of them.
func (n *Node) addClockWarnings(refused *fsm.Error) *fsm.Error {
	if refused.Code != fsm.Expired {
		return refused
	}
	wrong := n.ClockWarnings()
	if wrong == "" {
		return refused
	}
	return &fsm.Error{Code: fsm.Expired, Message: refused.Message + ": " + wrong}
}

// explainRefusal is addClockWarnings after asking for the clocks again: one may have been set a moment ago.
func (n *Node) explainRefusal(ctx context.Context, refused *fsm.Error) error {
	if refused.Code == fsm.Expired {
		n.RefreshReports(ctx, n.View())
	}
	return n.addClockWarnings(refused)
}

// ClockWarnings says which clocks are wrong in one line; empty where none is.
func (n *Node) ClockWarnings() string {
	clocks := n.ClockComparison(n.View())
	return strings.Join(clocks.Warnings(), "; ")
}

// ExpiredError says by which time something has expired: the log's, this node's own, or both.
func (n *Node) ExpiredError(view *fsm.View, what string, expires int64) error {
	late := func(now int64) time.Duration {
		return (time.Duration(now-expires) * time.Millisecond).Round(time.Second)
	}
	own, log := late(n.Now().UnixMilli()), late(view.Time())
	said := fmt.Sprintf("%s expired %v ago by the clock of %s, and %v ago by the log's time", what, words.Duration(own), n.config.Name, words.Duration(log))
	switch {
	case log <= 0:
		said = fmt.Sprintf("%s expired %v ago by the clock of %s; by the log's time it has %v left",
			what, words.Duration(own), n.config.Name, words.Duration(-log))
	case own <= 0:
		said = fmt.Sprintf("%s expired %v ago by the log's time; by the clock of %s it has %v left",
			what, words.Duration(log), n.config.Name, words.Duration(-own))
	}
	return n.addClockWarnings(&fsm.Error{Code: fsm.Expired, Message: said})
}
