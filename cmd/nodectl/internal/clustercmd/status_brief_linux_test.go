package clustercmd

import (
	"io"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
)

func healthyStatus() api.Status {
	const kcv = "897363D4EFCEDC40"
	at := time.Unix(1e9, 0)
	st := api.Status{
		Quorum: true, CommandVersion: 13, Restore: api.Restore{Possible: true}, Protections: []api.Protection{},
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
			ID: name, Name: name, Address: name + ".example.com:7400", Suffrage: "voter", State: api.StateOpen, Reachable: true, ReadsTo: 13,
		})
		st.Devices = append(st.Devices, api.Device{Node: name, Name: name, State: "ready", KCV: kcv, Keys: 12, Slots: 1 << 20})
		st.DKEK.Holders = append(st.DKEK.Holders, api.ShareHolder{Name: name, Reachable: true, Share: &api.ShareHealth{OK: true, Epoch: 2}})
		st.Availability.Nodes = append(st.Availability.Nodes, api.NodeAvailability{ID: name, Name: name})
	}
	return st
}

func showBriefly(t *testing.T, st api.Status) string {
	return proctest.OnTerminal(t, 80, func(w io.Writer) {
		printSummary(w, st, nil)
		printBriefStatus(w, st)
	})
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
		"still to upgrade":   func(st *api.Status) { st.Members[0].ReadsTo = 14 },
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
