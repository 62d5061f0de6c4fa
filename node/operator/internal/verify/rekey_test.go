package verify

import (
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

func TestWhichCardIsErasedNext(t *testing.T) {
	t.Parallel()
	const former, present = "0100000000000000", "0200000000000000"
	card := func(state hsm.State, kcv string, loaded api.Restored) api.Device {
		return api.Device{Kind: "smartcard-hsm", State: string(state), KCV: kcv, Restored: &loaded}
	}
	old := card(hsm.Ready, former, api.Restored{})
	for name, row := range map[string]struct {
		other     api.Device
		escrowDue bool
		due       int
		guard     session.Guard
	}{
		"either is next": {other: old, due: 2},
		"no new escrow":  {other: old, escrowDue: true, guard: session.GuardEscrow},
		"one is blank":   {other: card(hsm.Blank, "", api.Restored{}), guard: session.GuardDevices},
		"one has failed": {other: card(hsm.Ready, present, api.Restored{Total: 2, Failed: 1}), guard: session.GuardDevices},
		"one is gone":    {other: card("gone", present, api.Restored{Total: 2, Done: 2})},
		"one is loading": {other: card(hsm.Ready, present, api.Restored{Total: 2, Done: 1})},
		"one has loaded": {other: card(hsm.Ready, present, api.Restored{Total: 2, Done: 2}), due: 1},
	} {
		now := &api.Rekey{Step: api.RekeyRefill, FormerKCV: former, FormerThreshold: 2, EscrowDue: row.escrowDue}
		st := api.Status{DKEK: api.DKEK{KCV: present, Rekey: now}, Devices: []api.Device{old, row.other}}
		due, _, err := NextToReprovision(st)
		stopped := &session.Blocked{}
		if errors.As(err, &stopped); len(due) != row.due || stopped.Guard != row.guard {
			t.Errorf("%s: %d are due: %v", name, len(due), err)
		}
	}
}
