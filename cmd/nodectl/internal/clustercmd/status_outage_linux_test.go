package clustercmd

import (
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
)

func addWarning(st *api.Status, topic api.Topic, text string) {
	st.Topics, st.Warnings = append(st.Topics, topic), append(st.Warnings, text)
}

func loseQuorum(st *api.Status) {
	st.Quorum, st.StateAgeSeconds, st.Restore.Possible = false, 12, false
	st.Availability.Working, st.Availability.Nodes[0].Until = 1, time.Now().Add(time.Hour)
	for i := 1; i < 3; i++ {
		st.Members[i].Reachable, st.Availability.Nodes[i].State = false, api.KeysUnreachable
	}
	addWarning(st, api.TopicAddress, "no quorum, and no member responds at node-2.example.com:7400, node-3.example.com:7400: "+
		"start the members that are down. If their addresses have changed, pass one member's new address to this node: "+
		"nodectl --addr unix:/run/keycustodian/socket cluster reconnect HOST:PORT")
	addWarning(st, api.TopicQuorum, "no quorum: changes are refused, and keys remain usable under the last known policy for at most 1 hour")
	addWarning(st, api.TopicReach, "unreachable members: node-2, node-3")
}

func TestTheStatusOfAnOutageHasAtMost25Lines(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*api.Status)
		want   []string
	}{
		"lost quorum": {loseQuorum, []string{"Keys work on 1 of 3", "changes are refused", "cluster reconnect", "12 seconds ago", "NO RESPONSE"}},
		"dead card": {func(st *api.Status) {
			st.Members[2].State, st.Devices[2].State = api.StateUnready, "gone"
			addWarning(st, api.TopicUnready, "node-3 is unready: its device is gone")
		}, []string{"its device is gone", "unready gone", "10 more warnings"}},
		"many faults": {func(st *api.Status) {
			loseQuorum(st)
			for i := range 100 {
				addWarning(st, api.TopicDevice, fmt.Sprintf("device %d does not hold the DKEK", i))
			}
			addWarning(st, api.TopicSecondCluster, "a second cluster is running")
		}, []string{"a second cluster is running"}},
		"sealed node": {func(st *api.Status) {
			*st = api.Status{Node: api.NodeStatus{Name: "a", State: api.StateSealed, Missing: "sealed: no secret"}}
		}, []string{"a, sealed: no secret"}},
	} {
		st := healthyStatus()
		for range 10 {
			addWarning(&st, api.TopicWeakness, "the seal secret is weak")
		}
		c.change(&st)
		shown := proctest.OnTerminal(t, 80, func(w io.Writer) { printStatusText(w, st, nil) })
		lines := 0
		for line := range strings.Lines(shown) {
			lines += max(1, (len(line)+78)/80) // the terminal wraps a longer line
		}
		if lines > 25 || strings.Contains(shown, "weak") {
			t.Errorf("%s: the status has %d lines, or a warning that can wait:\n%s", name, lines, shown)
		}
		for _, want := range append(c.want, "nodectl cluster diagnose") {
			if !strings.Contains(strings.Join(strings.Fields(shown), " "), want) {
				t.Errorf("%s: no %q in\n%s", name, want, shown)
			}
		}

		var wide strings.Builder
		printStatusText(&wide, st, nil)
		for _, warning := range st.Warnings {
			if !strings.Contains(wide.String(), warning) {
				t.Errorf("%s: the wide status omits %q", name, warning)
			}
		}
	}
}
