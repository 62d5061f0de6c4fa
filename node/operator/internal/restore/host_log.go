package restore

import (
	"slices"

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
	return slices.ContainsFunc(c.responses, hasServer) && !isReplaced && !isGivenUp
}
