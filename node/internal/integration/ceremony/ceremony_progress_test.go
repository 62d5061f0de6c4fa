package ceremony_test

import (
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A recipient that is a holder uses its own share, for which the state records no release.
func TestProgressCountsTheRecipientsOwnShare(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		m := c.Leader()
		pause := clustertest.PauseAt(m, "gathered")
		drill, err := clustertest.OpenDrillAt(c, m)
		clustertest.Must(t, err)
		pause.RunAndResume(c, func() {
			view := m.View()
			row, _ := view.Ceremony(drill)
			req, err := fsm.ParseCeremonyRequest(row.Open)
			clustertest.Must(t, err)
			want := api.Progress{Step: "proving in the device", Total: 1}
			if got := ceremony.Progress(view, row, req); *got != want {
				t.Errorf("progress is %+v, want %+v", *got, want)
			}
		})
		c.Done(drill)
	})
}
