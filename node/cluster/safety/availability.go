package safety

import (
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// Availability combines the states that the members report about themselves. A member that has to forward its key
// operations counts as working only if another member can perform them.
func Availability(nodes []api.NodeAvailability, classes []api.KeyClass) *api.Availability {
	a := &api.Availability{Nodes: slices.Clone(nodes)}
	forwarderState := api.KeysFailing
	if namesInState(nodes, api.KeysWorking) != nil {
		forwarderState = api.KeysForwarding
	} else if namesInState(nodes, api.KeysUnknown) != nil {
		forwarderState = api.KeysUnknown
	}

	hasDevice := map[string]bool{}
	for i := range a.Nodes {
		n := &a.Nodes[i]
		hasDevice[n.ID] = n.State == api.KeysWorking
		if n.State == api.KeysForwarding {
			n.State = forwarderState
		}
		if n.State != api.KeysWorking && n.State != api.KeysForwarding {
			n.Until = time.Time{}
			continue
		}
		a.Working++
		if !n.Until.IsZero() && (a.Until.IsZero() || n.Until.Before(a.Until)) {
			a.Until = n.Until
		}
	}
	for _, class := range classes {
		if !slices.ContainsFunc(class.Nodes, func(id string) bool { return hasDevice[id] }) {
			a.UnservedVersions += class.Versions
		}
	}
	return a
}

// DescribeAvailability returns a headline, followed by the sentences that qualify it. It returns nil if a is nil.
// A deadline is shown in the time zone of now.
func DescribeAvailability(a *api.Availability, now time.Time) []string {
	if a == nil {
		return nil
	}
	lines := []string{availabilityHeadline(a, now)}
	if !a.Until.IsZero() {
		lines = append(lines,
			"Do not restart the nodes that have this deadline: a node restarted without a quorum may serve no key.")
	}
	if a.Working > 0 && a.UnservedVersions > 0 {
		lines = append(lines, "No working device is known for "+words.Count(a.UnservedVersions, "key version")+".")
	}
	for _, group := range []struct{ state, format string }{
		{api.KeysFailing, "Key operations fail on %s."},
		{api.KeysUnreachable, "There is no response from %s."},
		{api.KeysForwarding, "There is no usable device on %s, so operations are forwarded to other nodes. " +
			"Those that need approvals, or whose key is restricted to specific clients, fail instead."},
		{api.KeysUnknown, "It is unknown whether keys work on %s."},
	} {
		if names := namesInState(a.Nodes, group.state); names != nil {
			lines = append(lines, fmt.Sprintf(group.format, list(names)))
		}
	}
	return lines
}

func availabilityHeadline(a *api.Availability, now time.Time) string {
	if a.Working == 0 && (len(a.Nodes) == 0 || len(namesInState(a.Nodes, api.KeysFailing)) < len(a.Nodes)) {
		return "Keys are not known to work on any node."
	}
	subject := "Keys"
	if a.Working > 0 && a.UnservedVersions > 0 {
		subject = "Not all keys work. The others"
	}
	text := fmt.Sprintf("%s work on %d of %s", subject, a.Working, words.Count(len(a.Nodes), "node"))
	if a.Until.IsZero() {
		return text + "."
	}

	until, layout := a.Until.In(now.Location()), "15:04 MST"
	if until.Format(time.DateOnly) != now.Format(time.DateOnly) {
		layout = time.DateOnly + " " + layout
	}
	var limited []string
	for _, n := range a.Nodes {
		if !n.Until.IsZero() {
			limited = append(limited, n.Name)
		}
	}
	if len(limited) < a.Working {
		return fmt.Sprintf("%s, but on %s only until %s.", text, list(limited), until.Format(layout))
	}
	return text + ", until " + until.Format(layout) + "."
}

func namesInState(nodes []api.NodeAvailability, state string) (names []string) {
	for _, n := range nodes {
		if n.State == state {
			names = append(names, n.Name)
		}
	}
	return names
}
