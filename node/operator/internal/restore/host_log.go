package restore

import (
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// An AbsentMember does not respond, but stays. It is embedded in a server of a host program, and receives the restored
// state through that program's log when it returns.
type AbsentMember struct {
	api.Endpoint
	Public []byte // its key, which matches the pinned fingerprint
}

// mayStayAbsent reports whether the silent member m still has a server in the responding members' host program, and
// the options neither give it up nor replace it.
func (c *collector) mayStayAbsent(m api.Endpoint) bool {
	hasServer := func(r *response) bool {
		isNamed := func(s api.HostServer) bool { return s.Name == m.Name }
		return r.Report.HostLog != nil && slices.ContainsFunc(r.Report.HostLog.Servers, isNamed)
	}
	isReplaced := slices.ContainsFunc(c.options.Nodes, func(node api.Endpoint) bool { return node.Name == m.Name })
	isGivenUp := slices.Contains(c.options.Lost, m.Name) || slices.Contains(c.options.Lost, m.ID)
	wasRemoved := c.findRecordedRemoval(m.ID) != nil
	return slices.ContainsFunc(c.responses, hasServer) && !isReplaced && !isGivenUp && !wasRemoved
}

// findEntriesLostInRollback describes the entries that members had applied before a rollback of the host program, and
// that none of their previous states has. The position of any other state proves nothing, because a leader that has not
// detected the rollback appends other entries at the same indexes.
func findEntriesLostInRollback(responses []*response) (losses []string) {
	rolledBack := slices.DeleteFunc(slices.Clone(responses), func(r *response) bool {
		return r.Report.HostLog == nil || !r.Report.HostLog.RolledBack
	})
	var retained Position
	for _, r := range rolledBack {
		if r.log != nil && r.log.counts {
			retained = laterOf(retained, r.log.head.Position)
		}
	}
	for _, r := range rolledBack {
		applied := r.Report.Recorded
		if applied.Incarnation == retained.Incarnation && applied.Index > retained.Index {
			losses = append(losses, fmt.Sprintf("before the rollback, %s had applied %s that no member has retained",
				r.Name, words.Count(applied.Index-retained.Index, "log entry", "log entries")))
		}
	}
	return losses
}
