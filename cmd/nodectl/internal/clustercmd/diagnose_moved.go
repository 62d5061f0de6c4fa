package clustercmd

import (
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/node/api"
)

// findMoved reports nodes that respond to nodectl but cannot find each other, which suggests that their addresses
// have changed. A single command on one of them reconnects them.
func (e *examination) findMoved() {
	var names, addresses []string
	for _, probe := range e.isolatedNodes() {
		isDisconnected := func(other *NodeProbe) bool {
			return other.status != nil && areDisconnected(probe.status, other.status)
		}
		if slices.ContainsFunc(e.probes, isDisconnected) {
			names = append(names, probe.status.Node.Name)
			addresses = append(addresses, probe.status.Node.Address)
		}
	}
	if len(names) > 1 {
		e.report(devicecmd.VerdictBroken, noNode, "address",
			strings.Join(names, ", ")+" are running, but are trying to reach each other at old addresses",
			"on "+names[0]+": "+atSocket+"cluster reconnect "+strings.Join(addresses[1:], " "))
	}
}

// findIsolated relays the address warning of the first isolated node, unless an address problem is already reported.
// The members that the node cannot find are either down or have moved.
func (e *examination) findIsolated() {
	reported := slices.ContainsFunc(e.causes, func(c Cause) bool { return c.Check == "address" })
	if alone := e.isolatedNodes(); len(alone) > 0 && !reported {
		e.relayWarnings(alone[0].status, alone[0].status.Node.Name,
			map[api.Topic]devicecmd.Verdict{api.TopicAddress: devicecmd.VerdictBroken})
	}
}

// isolatedNodes returns one probe for each node that has no quorum and cannot reach some members at their known
// addresses. A node lists the IDs of those members in Node.Silent, but only while it has no quorum.
func (e *examination) isolatedNodes() []*NodeProbe {
	return slices.DeleteFunc(slices.Clone(e.probes), func(probe *NodeProbe) bool {
		return probe.status == nil || len(probe.status.Node.Silent) == 0 || !isFirstProbe(e.probes, probe)
	})
}

// areDisconnected reports whether either node lists the other as unresponsive. A held node may not respond to the other
// members even at its correct address.
func areDisconnected(x, y *api.Status) bool {
	if x.Node.Cause == api.CauseHeld || y.Node.Cause == api.CauseHeld {
		return false
	}
	return slices.Contains(x.Node.Silent, y.Node.ID) || slices.Contains(y.Node.Silent, x.Node.ID)
}
