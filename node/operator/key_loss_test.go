package operator_test

import (
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/internal/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// recordEvents returns the texts of the first operator's events so far.
func (r *replacing) recordEvents() func() string {
	var texts strings.Builder
	r.configs[0].Notify = func(e operator.Event) { texts.WriteString(e.Text + "\n") }
	return texts.String
}

func TestReplacingTheLastSuitableDeviceWarnsBothOperators(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.leaveOneDevice()
		r.old.Close()
		r.old.NewDevice()
		r.old.Config.Device.Device = onlyAES{r.old.Device}
		r.old.Start()
		virtualtime.Sleep(15 * time.Second)

		const consequence = "no other working device can use 1 of them: those keys are unusable"
		events := r.recordEvents()
		c, err := r.as(0).ReplaceDevice(t.Context(), api.ReplaceRequest{Node: r.old.Name})
		must(t, err)
		wantMatch(t, events(), consequence)
		shown, err := r.as(1).Client().CeremonyShow(t.Context(), api.CeremonyQuery{ID: c.ID})
		must(t, err)
		wantMatch(t, strings.Join(shown.Warnings, "\n"), consequence)

		advice := events() + strings.Join(r.status().Warnings, "\n")
		if !strings.Contains(advice, "do not wipe any device") || strings.Contains(advice, "wipe or destroy") {
			t.Errorf("want only the advice to keep the devices:\n%s", advice)
		}

		c, err = r.as(0).ReplaceDevice(t.Context(), api.ReplaceRequest{Node: r.Members[1].Name})
		must(t, err)
		(&rekeying{Cluster: r.Cluster, t: t}).finish(operator.State{Ceremonies: []api.Ceremony{c}})
		clustertest.CheckSignAt(t, r.Members[1], "k")
		wantMatch(t, removedDeviceWarnings(t, r.as(0)), "wipe or destroy")
	})
}

func TestRemovingTheLastDeviceWarnsEvenIfItsMemberIsDown(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.leaveOneDevice()
		r.lose(r.old)
		events := r.recordEvents()
		_, err := r.as(0).RemoveMember(t.Context(), api.MemberRemoveRequest{Node: r.old.Name})
		must(t, err)
		if wantMatch(t, events(), "afterwards no working device .* unusable"); strings.Contains(events(), "wipe or destroy") {
			t.Errorf("the advice would destroy the last device of a key:\n%s", events())
		}
	})
}

func TestARepairFromItsOwnFilesDoesNotMakeTheDKEKImported(t *testing.T) {
	withChange(t, func(t *testing.T, r *replacing) {
		r.change = &clusterChange{DKEK: r.exportFiles()}
		r.damageShare(r.old)
		r.damageShare(r.Members[2])
		r.finish("reshare backup")
		r.wantShares(2, 3)
		if origin := r.status().DKEK.Origin; origin != "dealt" {
			t.Errorf("the origin is %s", origin)
		}
		clustertest.WantProtection(r.Cluster, r.Members[1], api.ProtectionDKEKAccess, api.ProtectionGood, 0)
	})
}
