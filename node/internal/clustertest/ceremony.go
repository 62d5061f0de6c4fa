package clustertest

import (
	"context"
	"fmt"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// AwaitEnd waits for a ceremony's end and returns its row.
func AwaitEnd(c *nodetest.Cluster, id fsm.CeremonyID) *fsm.Ceremony {
	c.T.Helper()
	var row *fsm.Ceremony
	defer func() {
		if row != nil {
			return
		}
		for _, m := range c.Members { // log where it is stuck
			if info, err := m.Ceremony(context.Background(), id); err == nil {
				c.T.Logf("%s, leading %v: %s: %s %s: %+v",
					m.Name, m.Leads(), info.Kind, info.Doing, info.Trouble, info.Steps)
			}
		}
	}()
	c.Eventually("the ceremony ends", func() bool {
		for _, m := range c.Members {
			if m.Node != nil {
				if r, ok := m.View().Ceremony(id); ok && r.Outcome != fsm.OutcomeOpen {
					row = r
				}
			}
		}
		return row != nil
	})
	return row
}

// AwaitOnlyShares checks that every holder has a share of the sharing in force, and no other share.
func AwaitOnlyShares(c *nodetest.Cluster, row *fsm.SharingRow) {
	c.T.Helper()
	want := shareFile(row)
	c.Eventually("nobody has another share than "+want, func() bool {
		for _, m := range c.Members {
			if m.Node == nil {
				continue
			}
			files := FileNames(m.Config.Memory, "shares/")
			if held := row.Plan.HolderIndex(m.ID()) >= 0; !held && len(files) > 0 ||
				held && (len(files) != 1 || files[0] != want) {
				return false
			}
		}
		return true
	})
}

func shareFile(row *fsm.SharingRow) string { return ShareFileName(row.Plan.Epoch, row.Plan.Attempt) }

// OpenProvision opens a provision at a member.
func OpenProvision(t *testing.T, m *nodetest.Member, options node.CeremonyOptions) fsm.CeremonyID {
	t.Helper()
	opened, err := CeremoniesOf(m.Node).OpenProvision(t.Context(), options)
	if err != nil {
		t.Fatal(err)
	}
	return opened.ID
}

// OpenReshare opens a reshare at a member.
func OpenReshare(t *testing.T, m *nodetest.Member, options node.CeremonyOptions) fsm.CeremonyID {
	t.Helper()
	opened, err := CeremoniesOf(m.Node).OpenReshare(t.Context(), options)
	if err != nil {
		t.Fatal(err)
	}
	return opened.ID
}

// AwaitKeyCount waits until a member's device is known to hold this number of keys.
func AwaitKeyCount(c *nodetest.Cluster, m *nodetest.Member, keys int) {
	c.T.Helper()
	c.Eventually(fmt.Sprintf("%s holds %d keys", m.Name, keys), func() bool {
		return c.Leader().View().VersionsPerNode()[m.ID()] == keys
	})
}

// AwaitProven checks that every member sees the same proven sharing, holds its share
// of it, and has checked the proof.
func AwaitProven(t *testing.T, c *nodetest.Cluster, epoch uint64) *fsm.SharingRow {
	t.Helper()
	leader := c.Leader()
	row, ok := leader.View().ProvenSharing()
	if !ok || row.Plan.Epoch != epoch {
		t.Fatalf("epoch %d is not in force: %v %+v", epoch, ok, row)
	}
	c.Eventually("every holder reports its share", func() bool {
		for _, h := range row.Plan.Holders {
			m, ok := leader.View().Member(h.Node)
			if !ok || m.Share == nil || !m.Share.OK || m.Share.Epoch != epoch {
				return false
			}
		}
		return true
	})
	return row
}

// DeviceKCV returns the check value of the DKEK in a member's device.
func DeviceKCV(t *testing.T, m *nodetest.Member) dkek.KCV {
	t.Helper()
	status, err := m.Device.DKEK(t.Context())
	if err != nil {
		t.Fatalf("%s: %v", m.Name, err)
	}
	return dkek.KCV(status.KCV)
}

// Deny ends a ceremony by an operator's signature.
func Deny(t *testing.T, c *nodetest.Cluster, id fsm.CeremonyID) {
	t.Helper()
	row, _ := c.Leader().View().Ceremony(id)
	signature, err := fsm.SignMessage(c.Operators[0].Key, fsm.DomainDeny, row.Open)
	if err != nil {
		t.Fatal(err)
	}
	if err := c.Leader().Deny(t.Context(), id,
		fsm.Approval{Operator: c.Operators[0].Public().Fingerprint(), Signature: signature}, ""); err != nil {
		t.Fatal(err)
	}
}

// Reshare opens and approves a reshare, and returns its row when it has ended.
func Reshare(t *testing.T, c *nodetest.Cluster, options node.CeremonyOptions) *fsm.Ceremony {
	t.Helper()
	id := OpenReshare(t, c.Leader(), options)
	c.Approve(id, 1)
	return AwaitEnd(c, id)
}
