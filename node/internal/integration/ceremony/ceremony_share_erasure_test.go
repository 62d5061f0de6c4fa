package ceremony_test

import (
	"context"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// Each case fails exactly one of the checks before an old share is erased. All other
// members have conspired and use their own keys.
func TestOldShareGoesForAWholeProofOnly(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	if clustertest.UnderRace {
		t.Skip("forges the state of running nodes: see clustertest.UnderRace")
	}
	for name, test := range map[string]struct {
		erased bool
		kcv    byte // changes the check value
		alone  bool // the victim itself has reported nothing
		bad    bool // the victim's new share is damaged
		few    bool // the reports leave out a holder
		silent bool // a holder itself has reported nothing
		acked  bool // the acknowledgement of a holder is that of another one
	}{
		"nothing is wrong":                       {erased: true},
		"the victim has combined nothing itself": {alone: true},
		"another DKEK":                           {kcv: 1},
		"the new share is bad":                   {bad: true},
		"a holder is in no quorum":               {few: true},
		"a holder has reported nothing":          {silent: true},
		"a holder has acknowledged nothing":      {acked: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.Start(t, 3)
				id, victim := stagedOnly(t, c)
				staged, _ := victim.View().Sharing(2, 1)
				old, _ := victim.View().Sharing(1, 1)
				cluster, _ := victim.View().Cluster()
				row, _ := victim.View().Ceremony(id)
				staged.KCV[0] ^= test.kcv
				if test.bad {
					file := clustertest.ReadFile(victim.Config.Memory, "shares/2-1")
					file[len(file)-1] ^= 1
					clustertest.WriteFile(victim.Config.Memory, "shares/2-1", file)
				}
				quorums := dkek.ProofQuorums(&staged.Plan)
				if test.few {
					quorums = quorums[:1]
				}
				if test.acked {
					staged.Acks = append(staged.Acks[1:len(staged.Acks):len(staged.Acks)], staged.Acks[1])
				}
				for i, by := range append([]*nodetest.Member{victim}, clustertest.Others(c, victim)...) {
					if test.alone && by == victim || test.silent && i == 2 {
						continue
					}
					quorum := quorums[i%len(quorums)]
					signed, err := fsm.SignStatement(clustertest.NodeSigner(by.Node), fsm.DomainReport, &fsm.ReportStatement{
						Cluster: cluster.ID, Ceremony: id, SharingHash: staged.Hash, Node: by.ID(), Quorum: quorum,
						KCV: staged.KCV, DeviceKind: "soft", DeviceSerial: "forged",
					})
					if err != nil {
						t.Fatal(err)
					}
					staged.Reports, row.Reports = append(staged.Reports, signed), append(row.Reports, signed)
				}
				staged.Status, old.Status, cluster.Proven = fsm.SharingProven, fsm.SharingSuperseded, staged.Ref()
				lookAtShares(victim.Node)
				c.Eventually("the victim has looked", func() bool { return sharesLookedAt(victim.Node) })
				if gone := clustertest.ReadFile(victim.Config.Memory, "shares/1-1") == nil; gone != test.erased {
					t.Errorf("the old share is gone: %v", gone)
				}
			})
		})
	}
}

// stagedOnly runs a reshare until all hold their new shares, and stops each member before
// it combines any. A test then forges the missing proof. It returns the ceremony, and a
// member to deceive.
func stagedOnly(t *testing.T, c *nodetest.Cluster) (fsm.CeremonyID, *nodetest.Member) {
	t.Helper()
	for _, m := range c.Members {
		clustertest.OnFailpoint(m.Node, func(_ context.Context, point string) error {
			if point == "gathered" {
				return context.Canceled
			}
			return nil
		})
	}
	id := clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
	c.Approve(id, 1)
	victim := c.Follower()
	c.Eventually("all hold the new shares", func() bool {
		row, ok := victim.View().Sharing(2, 1)
		return ok && row.Status == fsm.SharingStaged
	})
	return id, victim
}
