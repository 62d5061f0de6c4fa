package clustercmd

import (
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
)

// findAvailability reports on which members keys work. Each member's own response takes precedence over what the others
// report about it, since they may be unable to reach it. The result is nil if nodes respond but none reports it.
func findAvailability(cluster string, probes []*NodeProbe) *api.Availability {
	e := &examination{}
	e.classifyProbes(cluster, probes)
	reporting := slices.DeleteFunc(slices.Clone(e.probes),
		func(p *NodeProbe) bool { return p.status == nil || p.status.Availability == nil })
	if len(reporting) == 0 && slices.ContainsFunc(probes, (*NodeProbe).responded) {
		return nil
	}

	best := selectBestStatus(reporting)
	var nodes []api.NodeAvailability
	for _, m := range e.members {
		row := api.NodeAvailability{ID: m.ID, Name: m.Name, State: api.KeysUnreachable}
		updateAvailability(&row, best)
		if m.probe != nil {
			if row.State == api.KeysUnreachable {
				row.State = api.KeysUnknown
			}
			updateAvailability(&row, m.probe.status)
			if m.probe.status != nil && len(m.probe.status.Members) == 0 { // sealed, or without the cluster's state
				row.State = api.KeysFailing
			}
		}
		nodes = append(nodes, row)
	}
	var classes []api.KeyClass
	if best != nil {
		classes = best.KeyClasses
	}
	return safety.Availability(nodes, classes)
}

// updateAvailability copies into row what status, which may be nil, reports about the same member.
func updateAvailability(row *api.NodeAvailability, status *api.Status) {
	if status == nil || status.Availability == nil {
		return
	}
	for _, n := range status.Availability.Nodes {
		if n.ID == row.ID {
			row.State, row.Until = n.State, n.Until
		}
	}
}

// printAvailability writes a paragraph on whether keys work. It writes nothing if a is nil.
func printAvailability(w io.Writer, a *api.Availability) {
	if a == nil {
		return
	}
	for _, line := range safety.DescribeAvailability(a, time.Now()) {
		cli.Row(w, line)
	}
	fmt.Fprintln(w)
}
