package main

import (
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// Status repeats nothing, and says only what is true. Without a quorum it says that the leader
// was one, and if no holder answers it names none.
func TestStatusOfANodeThatIsAlone(t *testing.T) {
	st := api.Status{
		Node: api.NodeStatus{Name: "node-1", State: api.StateSealed, Missing: "sealed: its seal secret is missing"}, Leader: "id",
		Members: []api.Member{{ID: "id", Name: "node-3"}}, Restore: api.Restore{Needed: 2, Approvals: 1, Why: "nobody answers"},
	}
	var text strings.Builder
	showStatus(&text, st)
	for _, line := range []string{
		"answered by\tnode-1, sealed: its seal secret is missing\n", "leader\twas node-3\n",
		"  needs\t2 of the holders, of whom none answers, and 1 operator\n",
	} {
		if !strings.Contains(text.String(), line) {
			t.Errorf("lacks %q:\n%s", line, text.String())
		}
	}
	st.Node.State, st.Node.Missing, st.Quorum, st.Restore.Holders = api.StateUnready, "the log cannot be written", true, []string{"node-1", "node-2"}
	text.Reset()
	showStatus(&text, st)
	for _, line := range []string{"node-1, unready: the log cannot be written\n", "leader\tnode-3\n", "2 of node-1, node-2, and"} {
		if !strings.Contains(text.String(), line) {
			t.Errorf("lacks %q:\n%s", line, text.String())
		}
	}
}

// On the log of other programs, one without a custodian may lead.
func TestStatusNamesTheHostsLeader(t *testing.T) {
	var text strings.Builder
	showStatus(&text, api.Status{HostLog: &api.HostLog{Leader: "db-4", WithoutCustodian: []string{"db-4"}}})
	if line := "leader\tdb-4, which has no custodian in this cluster\n"; !strings.Contains(text.String(), line) {
		t.Errorf("lacks %q:\n%s", line, text.String())
	}
}

// For a device that cannot wrap keys, the details name the driver that can.
func TestDetailsOfADeviceThatWrapsNothing(t *testing.T) {
	for wraps, kinds := range map[bool][]string{false: nil, true: {hsm.BlobPKCS11}} {
		var text strings.Builder
		showDetails(&text, api.DeviceDetails{Device: api.Device{BlobKinds: kinds}})
		if strings.Contains(text.String(), "smartcard-hsm:") == wraps {
			t.Errorf("blobs %q:\n%s", kinds, text.String())
		}
	}
}

// A token does not tell how many tries are left, and then status does not show -1.
func TestDetailsOfADeviceThatDoesNotCount(t *testing.T) {
	var text strings.Builder
	showDetails(&text, api.DeviceDetails{UserTries: -1, SOTries: 15})
	if want := "tries left\tPIN unknown, SO-PIN 15\n"; !strings.Contains(text.String(), want) {
		t.Errorf("lacks %q:\n%s", want, text.String())
	}
}

// A device that another program uses is not called gone.
func TestADeviceInUseIsNotGone(t *testing.T) {
	for why, want := range map[string]string{hsm.ErrInUse.Error(): "in use: ", hsm.ErrGone.Error(): "gone: "} {
		var text strings.Builder
		showDetails(&text, api.DeviceDetails{Device: api.Device{State: "gone"}, Why: why})
		if !strings.Contains(text.String(), want+why) {
			t.Errorf("%s: no %q in\n%s", why, want, text.String())
		}
	}
}

// A device that is gone or locked does not show its DKEK. That does not mean that it has none.
func TestAnUnseenDKEKIsUnknown(t *testing.T) {
	for state, want := range map[string]string{"gone": "unknown", "locked": "unknown", "blank": "none"} {
		var text strings.Builder
		showDetails(&text, api.DeviceDetails{Device: api.Device{State: state}})
		if !strings.Contains(text.String(), "DKEK\t"+want+"\n") {
			t.Errorf("%s: the DKEK is not %s in\n%s", state, want, text.String())
		}
	}
}

func TestStatusShowsTheEscrow(t *testing.T) {
	for want, escrow := range map[string]*api.Escrow{
		"escrow\tnone known\n": nil,
		"escrow\tany 2 of alice, bob, carol, made 2001-09-09T01:46:40Z\n": {Threshold: 2, People: []string{"alice", "bob", "carol"}, At: time.Unix(1e9, 0)},
	} {
		var out strings.Builder
		showStatus(&out, api.Status{DKEK: api.DKEK{State: "proven", Escrow: escrow}})
		if !strings.Contains(out.String(), want) {
			t.Errorf("no %q in\n%s", want, out.String())
		}
	}
}
