package drill

import (
	"fmt"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Status describes the last successful drill and the schedule. The warning tells operators what to do
// about a drill that is waiting or due, and is empty otherwise.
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

	row, scheduled := findOpenDrill(view)
	if scheduled && !d.node.IsReachable(row.Recipients[0]) {
		return status, fmt.Sprintf("the scheduled drill waits for %s, which does not answer: "+
			"start it, or end the drill (nodectl ceremony deny %s) and run one at another node: nodectl dkek drill --node NODE",
			local.MemberName(view, row.Recipients[0]), row.ID)
	}
	if scheduled && row.Approved == 0 {
		cluster, _ := view.Cluster()
		status.Waiting = row.ID.String()
		return status, fmt.Sprintf(
			"a scheduled drill at %s has %d of %d approvals, and expires at %s: nodectl ceremony approve %s",
			local.MemberName(view, row.Recipients[0]), len(row.Approvals), cluster.Operators.Approvals,
			formatTime(local.FromLogTime(row.Expires)), row.ID)
	}

	now := d.node.Now()
	if interval == 0 || row != nil || !hasKeys(view) || now.Before(history.dueAt(interval)) {
		return status, ""
	}
	warning = "a drill is due, as none is known to have succeeded"
	if status.Last != nil {
		warning = "a drill is due, as the last successful one was at " + formatTime(status.Last.At)
	}
	switch next := history.nextAt(interval); {
	case now.Before(next):
		ended := history.Ended
		warning += fmt.Sprintf(
			". Drill %s ended as %s (%s), so the next is opened at %s. To run one now: nodectl dkek drill",
			ended.Ceremony, ended.Outcome, ended.Detail, formatTime(next))
	case len(failures) > 0:
		warning += ". " + strings.Join(failures, ". ") + ". To run one at another node: nodectl dkek drill --node NODE"
	default:
		warning += ". A node opens it within a minute, or: nodectl dkek drill"
	}
	return status, warning
}

// summariseSchedules returns the shortest interval that any member has configured, or 0 if none has a
// schedule. It also returns the names of the members that have one, and a message for each of them that
// cannot open a drill.
func (d *Manager) summariseSchedules(view *fsm.View) (interval time.Duration, nodes, failures []string) {
	for _, m := range local.SortedMembers(view) {
		d.mu.Lock()
		s := d.schedules[m.ID]
		d.mu.Unlock()
		if s.interval == 0 {
			continue
		}
		nodes = append(nodes, m.Name)
		if interval == 0 || s.interval < interval {
			interval = s.interval
		}
		if !d.node.IsReachable(m.ID) {
			s.lastError = "it does not answer"
		}
		if s.lastError != "" {
			failures = append(failures, m.Name+" cannot open it: "+s.lastError)
		}
	}
	return interval, nodes, failures
}
