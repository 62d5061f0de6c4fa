package ceremony_test

import (
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestCreate(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true, Operators: 2, Approvals: 2})
		opened, err := c.Follower().OpenCreate(t.Context(), node.CeremonyOptions{Reason: "the first"})
		if err != nil {
			t.Fatal(err)
		}
		c.Approve(opened.ID, 2)
		c.Done(opened.ID)
		row := clustertest.ProvenEverywhere(t, c, 1)
		if row.Plan.Threshold != 2 || row.Plan.Origin != dkek.Dealt {
			t.Errorf("sharing: %+v", row.Plan)
		}
		for _, m := range c.Members {
			info, err := m.Device.Info(t.Context())
			if err != nil || info.State != hsm.Ready {
				t.Errorf("%s: device %s %v", m.Name, info.State, err)
			}
			if kcv := clustertest.DeviceKCV(t, m); kcv != row.KCV {
				t.Errorf("%s: KCV %v, want %v", m.Name, kcv, row.KCV)
			}
		}
	})
}
