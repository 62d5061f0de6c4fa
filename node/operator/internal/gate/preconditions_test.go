package gate

import (
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

func TestAPlannedRefillHasTheGuardsOfARekey(t *testing.T) {
	t.Parallel()
	const former, present = "0100000000000000", "0200000000000000"
	loaded := func(keys api.Restored) func(*api.Status) {
		return func(st *api.Status) { st.Devices[0].KCV, st.Devices[0].Restored = present, &keys }
	}
	for name, row := range map[string]struct {
		change func(*api.Status)
		guard  session.Guard
		waits  bool
	}{
		"in any order":      {change: func(*api.Status) {}},
		"before the rewrap": {change: func(st *api.Status) { st.DKEK.Rekey.Step = api.RekeyRewrap }, guard: session.GuardOrder},
		"no new escrow":     {change: func(st *api.Status) { st.DKEK.Rekey.EscrowDue = true }, guard: session.GuardEscrow},
		"software is left":  {change: func(st *api.Status) { st.Devices[0].Kind = "soft" }, guard: session.GuardDevices},
		"another is blank": {guard: session.GuardDevices, change: func(st *api.Status) {
			st.Devices[0].State, st.Devices[0].KCV = string(hsm.Blank), ""
		}},
		"another has failed": {change: loaded(api.Restored{Total: 2, Failed: 1}), guard: session.GuardDevices},
		"another is loading": {change: loaded(api.Restored{Total: 2, Done: 1}), waits: true},
		"it is blank itself": {change: func(st *api.Status) {
			st.Devices[1].State, st.Devices[1].KCV, st.DKEK.Rekey.NotRefilled = string(hsm.Blank), "", []string{"a"}
		}},
	} {
		now := &api.Rekey{Step: api.RekeyRefill, FormerKCV: former, FormerThreshold: 2, NotRefilled: []string{"a", "b"}}
		st := api.Status{DKEK: api.DKEK{KCV: present, Rekey: now}}
		for _, name := range now.NotRefilled {
			card := api.Device{Node: name, Name: name, Kind: "smartcard-hsm", State: string(hsm.Ready), KCV: former}
			st.Devices = append(st.Devices, card)
		}
		row.change(&st)
		refill := &plan.Refill{RekeyTerms: plan.RekeyTerms{Former: former}, Provision: plan.Provision{Node: "b"}}
		err, stopped := checkCanReprovision(refill, st, nil), &session.Blocked{}
		if errors.As(err, &stopped); stopped.Guard != row.guard || errors.As(err, new(plan.WaitingError)) != row.waits {
			t.Errorf("%s: %v", name, err)
		}
	}
}
