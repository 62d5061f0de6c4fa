package ceremony_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// useMemory restarts the members with a card and scratch: memory. The test fails if one of them then loads the DKEK
// into a software device, where it could unwrap keys.
func useMemory(t *testing.T, members ...*nodetest.Member) {
	for _, m := range members {
		m.Config.ScratchInMemory = true
		clustertest.MakeHardware(m)
		wrapScratch(m.Node, func(d hsm.Device) hsm.Device { t.Error("a software device was used"); return d })
	}
}

func TestThreeCardsReshareInMemory(t *testing.T) {
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.MakeKey(t, c.Leader(), "k")
		useMemory(t, c.Members...)
		id := clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
		c.Approve(id, 1)
		c.Done(id)
		clustertest.AwaitOnlyShares(c, clustertest.AwaitProven(t, c, 2))
		clustertest.WantProtection(c, c.Leader(), api.ProtectionScratchDevices, api.ProtectionGood, 0)

		const refusal = " must unwrap keys, which needs a scratch device, but node-1 has scratch: memory"
		if _, err := clustertest.OpenDrillAt(c, c.Members[1]); err == nil || !strings.Contains(err.Error(), "a drill"+refusal) {
			t.Errorf("a drill: %v", err)
		}
	})
}

// The owner of a node that had no scratch setting finishes an unproven reshare with scratch: memory and a drill.
func TestADrillInMemoryProvesWaitingShares(t *testing.T) {
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.MakeKey(t, c.Leader(), "k")
		card := c.Members[2]
		clustertest.MakeHardware(card)
		id := clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
		c.Approve(id, 1)
		if row := clustertest.AwaitEnd(c, id); row.Outcome != fsm.OutcomeUnproven {
			t.Fatalf("memory was used without the setting: %s: %s", row.Outcome, row.Detail)
		}

		useMemory(t, card)
		staged, _ := c.Leader().View().Sharing(2, 1)
		opened, err := clustertest.CeremoniesOf(c.Leader().Node).OpenDrill(t.Context(), node.CeremonyOptions{Node: card.ID(), Sharing: staged.Ref()})
		if err != nil {
			t.Fatal(err)
		}
		c.Approve(opened.ID, 1)
		c.Done(opened.ID)
		clustertest.AwaitOnlyShares(c, clustertest.AwaitProven(t, c, 2))
		synctest.Wait()
		if status, _ := clustertest.StatusOn(c, card, api.TopicDrillDue); status.Drills.Last != nil {
			t.Errorf("a drill that restored no key counts as the last one: %+v", status.Drills.Last)
		}
	})
}

// Share files with the right check value are accepted only if some key was really wrapped under their DKEK.
func TestMemoryRequiresAKeyAfterShareFiles(t *testing.T) {
	t.Parallel()
	clustertest.SkipUnderRace(t)
	for name, want := range map[string]fsm.Outcome{"a genuine key": fsm.OutcomeSuccess, "only a forged key": fsm.OutcomeFailed} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.Start(t, 3)
				shares := exported(t, c)
				makeUp(t, c.Follower(), 3, damaged)
				if want == fsm.OutcomeFailed {
					if err := clustertest.DeleteAfter(t.Context(), c.Leader().Node, "model", time.Millisecond); err != nil {
						t.Fatal(err)
					}
					virtualtime.Sleep(time.Minute)
				}
				for _, m := range c.Members {
					clustertest.BlankDevice(c, m) // so that only the check in memory can reject a key
				}
				useMemory(t, c.Members...)
				id := openReshareFrom(t, c.Leader(), clustertest.ImportPart(c.Members[0], 2))
				c.Approve(id, 1)
				clustertest.EnterShares(c, c.Members[0], shares...)
				if row := clustertest.AwaitEnd(c, id); row.Outcome != want {
					t.Errorf("%s: %s", row.Outcome, row.Detail)
				}
			})
		})
	}
}
