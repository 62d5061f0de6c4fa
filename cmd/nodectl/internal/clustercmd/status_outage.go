package clustercmd

import (
	"fmt"
	"io"
	"slices"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// maxOutageLines is the height of the screen on which the status of an outage must fit.
const maxOutageLines = 25

// outageTopics are the topics of the warnings that a member or its device does not work.
var outageTopics = []api.Topic{api.TopicReach, api.TopicSealed, api.TopicUnready, api.TopicDevice}

// hasOutage reports whether the responding node has no current state, or a member or its device does not work.
func hasOutage(st api.Status) bool {
	if !st.Quorum || st.Node.State != api.StateOpen || len(st.Members) == 0 {
		return true
	}
	return slices.ContainsFunc(st.Topics, func(topic api.Topic) bool { return slices.Contains(outageTopics, topic) })
}

// printOutage writes whether keys work, as many of the urgent problems as fit on one screen, and the members. It
// leaves the rest to nodectl cluster diagnose. The worst problem is shown even if it does not fit.
func printOutage(w io.Writer, st api.Status, problems []problem) {
	shown := 0
	for shown < min(len(problems), maxOutageLines) && problems[shown].isUrgent() {
		shown++
	}
	render := func(w io.Writer) {
		printAvailability(w, st.Availability)
		printProblems(w, problems[:shown])
		printRespondingNode(w, st)
		if len(st.Members) > 0 {
			printMembersWithDevices(w, st)
		}
		if omitted := len(problems) - shown; omitted > 0 {
			fmt.Fprintf(w, "%s: ", words.Count(omitted, "more warning"))
		}
		fmt.Fprintln(w, "run nodectl cluster diagnose; -o wide shows everything")
	}
	for shown > 1 && cli.Height(render) > maxOutageLines {
		shown--
	}
	render(w)
}

// printRespondingNode writes whose view the status is, and how old that view is.
func printRespondingNode(w io.Writer, st api.Status) {
	cli.Row(w, "answered by", st.Node.Name+", "+cli.FormatNodeState(st.Node.State, st.Node.Missing))
	if !st.Quorum {
		cli.Row(w, "quorum", describeQuorum(st))
	}
}
