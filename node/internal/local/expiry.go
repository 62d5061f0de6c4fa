package local

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// Ceremonies and join tokens have an expiry time. The state machine checks it against the log time,
// which follows the agreed time. A node that acts on a ceremony also checks it against its own
// clock. This file chooses expiry times that work even if one clock is wrong, and adds warnings
// about wrong clocks to the errors that report an expiry.

// leaderClockMargin allows for the error in this node's estimate of the leader's next timestamp.
const leaderClockMargin = time.Second

// ComputeExpiry returns the expiry time, in Unix milliseconds, of something that is created now and
// should last for ttl.
//
// The ttl counts from the later of [Node.CurrentLogTime] and this node's clock.
//
// maxTTL is the state machine's limit: it rejects an expiry that is more than maxTTL after the log time.
// The result is therefore capped just below that limit.
func (n *Node) ComputeExpiry(view *fsm.View, ttl, maxTTL time.Duration) int64 {
	// The log time stands still while the log is idle, and jumps to the agreed time with the next entry.
	logTime := time.UnixMilli(n.CurrentLogTime(view))
	expiry := maxTime(n.Now(), logTime).Add(ttl)
	if limit := logTime.Add(maxTTL - leaderClockMargin); expiry.After(limit) {
		expiry = limit
	}
	return expiry.UnixMilli()
}

// maxTime returns the later of x and y.
func maxTime(x, y time.Time) time.Time {
	if x.After(y) {
		return x
	}
	return y
}

// addClockWarnings returns a copy of an [fsm.Expired] error with [Node.ClockWarnings] appended,
// since a wrong clock may be the real cause. It returns err itself if err has another code, or if
// there are no warnings.
func (n *Node) addClockWarnings(err *fsm.Error) *fsm.Error {
	if err.Code != fsm.Expired {
		return err
	}
	warnings := n.ClockWarnings()
	if warnings == "" {
		return err
	}
	extended := *err
	extended.Message += ": " + warnings
	return &extended
}

// addFreshClockWarnings is like [Node.addClockWarnings], but for an [fsm.Expired] error it first polls the
// members' clocks again, because one of them may have been changed a moment ago.
func (n *Node) addFreshClockWarnings(ctx context.Context, err *fsm.Error) error {
	if err.Code == fsm.Expired {
		n.RefreshReports(ctx, n.View())
	}
	return n.addClockWarnings(err)
}

// ClockWarnings returns the warnings about wrong clocks as a single line, or "" if there are none.
func (n *Node) ClockWarnings() string {
	clocks := n.ClockComparison(n.View())
	return strings.Join(clocks.Warnings(), "; ")
}

// ExpiredError returns an [fsm.Expired] error for something that the caller has found to be expired.
// The subject names it, as in "ceremony 1a2b", and expiry is its expiry time in Unix milliseconds.
//
// This node's clock and the log time can disagree on whether it has expired, so the message cites both.
func (n *Node) ExpiredError(view *fsm.View, subject string, expiry int64) error {
	// overdue returns how long before now the subject expired. It is negative if time is left.
	overdue := func(now int64) time.Duration {
		return (time.Duration(now-expiry) * time.Millisecond).Round(time.Second)
	}
	byClock, byLog := overdue(n.Now().UnixMilli()), overdue(view.Time())

	message := fmt.Sprintf("%s expired %v ago by the clock of %s, and %v ago by the cluster's log time",
		subject, words.Duration(byClock), n.config.Name, words.Duration(byLog))
	switch {
	case byLog <= 0:
		message = fmt.Sprintf("%s expired %v ago by the clock of %s; by the cluster's log time it has %v left",
			subject, words.Duration(byClock), n.config.Name, words.Duration(-byLog))
	case byClock <= 0:
		message = fmt.Sprintf("%s expired %v ago by the cluster's log time; by the clock of %s it has %v left",
			subject, words.Duration(byLog), n.config.Name, words.Duration(-byClock))
	}
	return n.addClockWarnings(&fsm.Error{Code: fsm.Expired, Message: message})
}
