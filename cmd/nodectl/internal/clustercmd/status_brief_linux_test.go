package clustercmd

import (
	"io"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

func healthyStatus() api.Status {
	const kcv = "897363D4EFCEDC40"
	at := time.Unix(1e9, 0)
	st := api.Status{
		Node:   api.NodeStatus{Name: "node-1", State: api.StateOpen},
		Quorum: true, CommandVersion: fsm.CommandVersion, Restore: api.Restore{Possible: true},
		DKEK: api.DKEK{
			State: "proven", KCV: kcv, Epoch: 2, Proven: true, Threshold: 2,
			Escrow: &api.Escrow{Threshold: 2, People: []string{"alice", "bob", "carol"}},
		},
		Backup: &api.Backup{At: at, By: "node-1"}, Offsite: &api.Offsite{At: at, StoredBy: "offsite"},
		Availability: &api.Availability{Working: 3},
	}
	st.Cluster.ID, st.Cluster.Name = strings.Repeat("1f", 16), "keycustodian"
	for _, name := range []string{"node-1", "node-2", "node-3"} {
		st.Members = append(st.Members, api.Member{
			ID: name, Name: name, Address: name + ".example.com:7400", Suffrage: "voter", State: api.StateOpen, Reachable: true,
			ReadsTo: fsm.CommandVersion,
		})
		st.Devices = append(st.Devices, api.Device{Node: name, Name: name, State: "ready", KCV: kcv, Keys: 12, Slots: 1 << 20})
		st.DKEK.Holders = append(st.DKEK.Holders, api.ShareHolder{Name: name, Reachable: true, Share: &api.ShareHealth{OK: true, Epoch: 2}})
		st.Availability.Nodes = append(st.Availability.Nodes, api.NodeAvailability{ID: name, Name: name})
	}
	return st
}

func showBriefly(t *testing.T, st api.Status) string {
	return proctest.OnTerminal(t, 80, func(w io.Writer) { printStatusText(w, st, nil) })
}

func TestAHealthyStatusHasAtMost15Lines(t *testing.T) {
	shown := showBriefly(t, healthyStatus())
	if strings.Count(shown, "\n") > 15 || regexp.MustCompile(`(?i)slots|epoch|incarnation|command version|.{81}`).MatchString(shown) {
		t.Errorf("the status is too long, too wide or too detailed:\n%s", shown)
	}
}

func TestTheBriefStatusShowsWhatNeedsAttention(t *testing.T) {
	for want, change := range map[string]func(*api.Status){
		"share of epoch 1":   func(st *api.Status) { st.DKEK.Holders[1].Share.Epoch = 1 },
		"BAD":                func(st *api.Status) { st.DKEK.Holders[1].Share.OK = false },
		"epoch 3: run":       func(st *api.Status) { st.DKEK.Unproven = 3 },
		"step 3 of 5":        func(st *api.Status) { st.DKEK.Rekey = &api.Rekey{Number: 3} },
		"cluster upgrade":    func(st *api.Status) { st.Members[0].ReadsTo++ },
		"1 pending deletion": func(st *api.Status) { st.Keys.Pending = 1 },
		"CANNOT BE REPLACED": func(st *api.Status) { st.Restore.Possible = false },
		"NO RESPONSE":        func(st *api.Status) { st.Members[2].Reachable = false },
		"0123456789ABCDEF":   func(st *api.Status) { st.Devices[2].KCV = "0123456789ABCDEF" },
		"FAILED":             func(st *api.Status) { st.Devices[2].Restored = &api.Restored{Failed: 1} },
		"open ceremony":      func(st *api.Status) { st.Ceremonies = []api.Ceremony{{}} },
	} {
		st := healthyStatus()
		change(&st)
		if shown := showBriefly(t, st); !strings.Contains(strings.Join(strings.Fields(shown), " "), want) {
			t.Errorf("no %q in\n%s", want, shown)
		}
	}
}

func TestTheStatusSaysHowToRaiseTheCommandVersion(t *testing.T) {
	const floor, newest = fsm.MinLiveVersion, fsm.CommandVersion
	for _, c := range []struct {
		version, upgradeTo uint64
		readsTo            [3]uint64
		want, unwanted     string
	}{
		{2, 0, [3]uint64{newest, floor, 2}, `node-3 is down or outdated.*nodectl cluster remove node-3`, "remove node-2"},
		{floor, 0, [3]uint64{newest, floor, newest}, `upgrade node-2, and then run nodectl cluster upgrade`, "remove"},
		{floor, 0, [3]uint64{floor, floor, floor}, `upgrade node-1, node-2, node-3, and then run`, "remove"},
		{floor, newest, [3]uint64{newest, newest, newest}, `nodectl cluster upgrade enables`, "remove"},
	} {
		st := healthyStatus()
		st.CommandVersion, st.UpgradeTo = c.version, c.upgradeTo
		for i := range st.Members {
			st.Members[i].ReadsTo = c.readsTo[i]
		}
		shown := strings.Join(strings.Fields(showBriefly(t, st)), " ")
		if !regexp.MustCompile(c.want).MatchString(shown) || strings.Contains(shown, c.unwanted) {
			t.Errorf("want %q and not %q in\n%s", c.want, c.unwanted, shown)
		}
	}
}
