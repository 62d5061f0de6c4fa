package ceremony_test

import (
	"crypto"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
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
		row := clustertest.AwaitProven(t, c, 1)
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

// When the ceremony has succeeded, no node still takes its device for blank, however slowly the device answers.
func TestASlowDeviceSignsRightAfterTheCreate(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 2, nodetest.Options{Blank: true})
		m := c.Follower()
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpTries, Flavour: hsmtest.Slow, Delay: 2 * time.Second, Times: -1})
		c.CreateDKEK()
		clustertest.MakeKey(t, c.Leader(), "k")
		use := keys.Operation{Key: "k", Verb: node.Sign, Input: make([]byte, 32), Hash: crypto.SHA256, Here: true}
		_, err := clustertest.Use(t.Context(), m.Node, use)
		clustertest.Must(t, err)
	})
}

// A key import chooses among the devices that are reported with the DKEK.
func TestASlowDeviceIsReportedWhenItsCeremonyEnds(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 2, nodetest.Options{Blank: true})
		m, slow := c.Follower(), hsmtest.Plan{Op: hsmtest.OpTries, Flavour: hsmtest.Slow, Delay: 2 * time.Second, Times: -1}
		finish := func(opened *node.CeremonyInfo, err error) {
			t.Helper()
			clustertest.Must(t, err)
			m.Device.Plan(slow)
			c.Approve(opened.ID, 1)
			c.Done(opened.ID)
			view := c.Leader().View()
			proven, _ := view.ProvenSharing()
			if row, _ := view.Member(m.ID()); row.Device.State != string(hsm.Ready) || row.Device.KCV != proven.KCV {
				t.Errorf("the device is reported as %s", row.Device.State)
			}
		}
		finish(m.OpenCreate(t.Context(), node.CeremonyOptions{}))
		clustertest.BlankDevice(c, m)
		c.Eventually("the blank device is known", func() bool {
			row, ok := m.View().Member(m.ID())
			return ok && row.Device != nil && row.Device.KCV == dkek.KCV{}
		})
		finish(clustertest.CeremoniesOf(m.Node).OpenProvision(t.Context(), node.CeremonyOptions{}))
	})
}
