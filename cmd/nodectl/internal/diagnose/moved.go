package diagnose

import (
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/node/api"
)

// findMoved finds nodes that answer here but do not find each other, because they have moved.
// One command at one of them connects them again.
func (e *examination) findMoved() {
	var names, addresses []string
	for _, w := range e.isolatedNodes() {
		if slices.ContainsFunc(e.probes, func(o *NodeProbe) bool { return o.status != nil && areDisconnected(w.status, o.status) }) {
			names, addresses = append(names, w.status.Node.Name), append(addresses, w.status.Node.Address)
		}
	}
	if len(names) > 1 {
		e.report(localdevice.VerdictBroken, "", "address", strings.Join(names, ", ")+" run, but look for each other at old addresses",
			"on "+names[0]+": "+atSocket+"cluster reconnect "+strings.Join(addresses[1:], " "))
	}
}

// findIsolated passes on the warning of a node without a quorum that does not find other members:
// they are down, or have moved.
func (e *examination) findIsolated() {
	reported := slices.ContainsFunc(e.causes, func(c Cause) bool { return c.Check == "address" })
	if alone := e.isolatedNodes(); len(alone) > 0 && !reported {
		e.relayWarnings(alone[0].status, alone[0].status.Node.Name, map[api.Topic]localdevice.Verdict{api.TopicAddress: localdevice.VerdictBroken})
	}
}

// isolatedNodes returns the nodes that have no quorum and do not find all members.
func (e *examination) isolatedNodes() []*NodeProbe {
	return slices.DeleteFunc(slices.Clone(e.probes), func(w *NodeProbe) bool {
		return w.status == nil || len(w.status.Node.Silent) == 0 || !isFirstProbe(e.probes, w)
	})
}

// areDisconnected reports whether one of two nodes does not find the other one.
func areDisconnected(x, y *api.Status) bool {
	return slices.Contains(x.Node.Silent, y.Node.ID) || slices.Contains(y.Node.Silent, x.Node.ID)
}
