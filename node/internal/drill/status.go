package drill

import (
	"fmt"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Status describes the last successful drill and the schedule. The warning tells operators what to do
// about a drill that is waiting or due, and is empty otherwise.
//
// A drill is a ceremony that tests whether the shares of the DKEK can restore keys. To open one is to request it.
// Each member may be configured to open drills at an interval. A drill is due once the last successful one
// is older than the shortest such interval. A scheduled drill still needs the operators' approval.
func (d *Manager) Status(view *fsm.View) (status api.Drills, warning string) {
	history := d.history.Value()
	if r := history.Succeeded; r != nil {
		status.Last = &api.Drill{
			Ceremony: r.Ceremony.String(), At: local.FromLogTime(r.Time), Node: local.MemberName(view, r.Node),
			Epoch: r.Epoch, Detail: r.Detail,
		}
	}
	interval, nodes, failures := d.summariseSchedules(view)
	status.EverySeconds, status.Nodes = int64(interval/time.Second), nodes

	// openDrill is nil if no drill is open. scheduled is true if there is one that a member's schedule opened.
	// A drill runs at its only recipient, the node that receives the shares.
	openDrill, scheduled := findOpenDrill(view)
	if scheduled && !d.node.IsReachable(openDrill.Recipients[0]) {
		return status, fmt.Sprintf("the scheduled drill is waiting for node %s, which does not respond. %s",
			local.MemberName(view, openDrill.Recipients[0]), hints.For(cause.DrillNodeDown, openDrill.ID))
	}
	if scheduled && openDrill.Approved == 0 { // not approved yet
		cluster, _ := view.Cluster()
		status.Waiting = openDrill.ID.String()
		return status, fmt.Sprintf(
			"a scheduled drill at %s has %d of %d approvals, and expires at %s: %s",
			local.MemberName(view, openDrill.Recipients[0]), len(openDrill.Approvals), cluster.Operators.Approvals,
			formatTime(local.FromLogTime(openDrill.Expires)), hints.For(cause.ApprovalNeeded, openDrill.ID))
	}

	now := d.node.Now()
	if interval == 0 || openDrill != nil {
		return status, "" // there is no schedule, or a drill is already under way
	}
	if !hasKeys(view) || now.Before(history.dueAt(interval)) {
		return status, "" // no drill is due
	}
	return status, dueWarning(history, interval, now, failures)
}

// dueWarning explains why a drill is due, and why none is open yet. failures has a message for each member
// that cannot open the drill.
func dueWarning(history History, interval time.Duration, now time.Time, failures []string) string {
	warning := "a drill is due, as none is known to have succeeded"
	if last := history.Succeeded; last != nil {
		warning = "a drill is due, as the last successful one was at " + formatTime(local.FromLogTime(last.Time))
	}
	switch next := history.nextAttemptAt(interval); {
	case now.Before(next): // the most recent drill did not succeed, and the retry delay has not passed
		ended := history.Ended
		warning += fmt.Sprintf(
			". Drill %s ended as %s (%s), so the next one is scheduled for %s. %s",
			ended.Ceremony, ended.Outcome, ended.Detail, formatTime(next), hints.For(cause.DrillDue))
	case len(failures) > 0:
		warning += ". " + strings.Join(failures, ". ") + ". " + hints.For(cause.DrillCannotOpen)
	default:
		warning += ". A node will open one within a minute. " + hints.For(cause.DrillDue)
	}
	return warning
}

// summariseSchedules returns the shortest interval that any member has configured, or 0 if none has a
// schedule. It also returns the names of the members that have one, and a message for each of them that
// cannot open a drill.
func (d *Manager) summariseSchedules(view *fsm.View) (interval time.Duration, nodes, failures []string) {
	for _, member := range local.SortedMembers(view) {
		d.mu.Lock()
		reported := d.schedules[member.ID]
		d.mu.Unlock()
		if reported.interval == 0 {
			continue
		}
		nodes = append(nodes, member.Name)
		if interval == 0 || reported.interval < interval {
			interval = reported.interval
		}
		failure := reported.lastError
		if !d.node.IsReachable(member.ID) {
			failure = "the node does not respond"
		}
		if failure != "" {
			failures = append(failures, "Node "+member.Name+" cannot open the drill: "+failure)
		}
	}
	return interval, nodes, failures
}
