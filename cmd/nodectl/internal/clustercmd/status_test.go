package clustercmd

import (
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
)

// Status repeats nothing, and says only what is true. Without a quorum it says that the leader
// was one, and if no holder answers it names none.
func TestStatusOfANodeThatIsAlone(t *testing.T) {
	st := api.Status{
		Node:    api.NodeStatus{Name: "node-1", State: api.StateSealed, Missing: "sealed: its seal secret is missing"},
		Leader:  "id",
		Members: []api.Member{{ID: "id", Name: "node-3"}},
		Restore: api.Restore{Needed: 2, Approvals: 1, Why: "nobody answers"},
	}
	var text strings.Builder
	printStatus(&text, st)
	for _, line := range []string{
		"answered by\tnode-1, sealed: its seal secret is missing\n", "leader\twas node-3\n",
		"  needs\t2 shares (available on no node) and the approval of 1 operator\n",
	} {
		if !strings.Contains(text.String(), line) {
			t.Errorf("lacks %q:\n%s", line, text.String())
		}
	}
	st.Node.State, st.Node.Missing = api.StateUnready, "the log cannot be written"
	st.Quorum, st.Restore.Holders = true, []string{"node-1", "node-2"}
	text.Reset()
	printStatus(&text, st)
	for _, line := range []string{
		"node-1, unready: the log cannot be written\n", "leader\tnode-3\n", "(available on node-1, node-2)",
	} {
		if !strings.Contains(text.String(), line) {
			t.Errorf("lacks %q:\n%s", line, text.String())
		}
	}
}

// On the log of other programs, one without a custodian may lead.
func TestStatusNamesTheHostsLeader(t *testing.T) {
	var text strings.Builder
	printStatus(&text, api.Status{HostLog: &api.HostLog{Leader: "db-4", WithoutCustodian: []string{"db-4"}}})
	if line := "leader\tdb-4, which has no custodian in this cluster\n"; !strings.Contains(text.String(), line) {
		t.Errorf("lacks %q:\n%s", line, text.String())
	}
}

func TestStatusShowsTheEscrow(t *testing.T) {
	for want, escrow := range map[string]*api.Escrow{
		"escrow\tnone known\n": nil,
		"escrow\tany 2 of alice, bob, carol, made 2001-09-09T01:46:40Z\n": {
			Threshold: 2, People: []string{"alice", "bob", "carol"}, At: time.Unix(1e9, 0),
		},
	} {
		var out strings.Builder
		printStatus(&out, api.Status{DKEK: api.DKEK{State: "proven", Escrow: escrow}})
		if !strings.Contains(out.String(), want) {
			t.Errorf("no %q in\n%s", want, out.String())
		}
	}
}
