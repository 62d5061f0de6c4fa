package ceremony_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// reshareThatEnds opens a reshare in which all members except one stop at a point. An
// operator denies it after that one has continued.
func reshareThatEnds(t *testing.T, c *nodetest.Cluster, one *nodetest.Member, point string, further func(fsm.CeremonyID) bool) {
	t.Helper()
	var stops atomic.Bool
	stops.Store(true)
	for _, m := range clustertest.Others(c, one) {
		clustertest.OnFailpoint(m.Node, func(_ context.Context, at string) error {
			if at == point && stops.Load() {
				return errors.New("not yet")
			}
			return nil
		})
	}
	id := clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
	c.Approve(id, 1)
	c.Eventually(one.Name+" has come further", func() bool { return further(id) })
	clustertest.Deny(t, c, id)
	c.Eventually("all members know that the ceremony has ended", func() bool { // one that does not would go on, and report
		return !slices.ContainsFunc(c.Members, func(m *nodetest.Member) bool {
			row, ok := m.View().Ceremony(id)
			return !ok || row.Outcome == ""
		})
	})
	stops.Store(false)
}

// After a reshare that ended half way, the next one succeeds, even at a node that was
// once interrupted while it stored a report.
func TestAnInterruptedReportEndsNoLaterReshare(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.AwaitDevices(c)
		m := c.Follower()
		m.Crash()
		clustertest.WriteFile(m.Config.Memory, "reported", []byte("\n1-1\n\n2-\n1-1\n")) // as the released version 71ddf92 leaves it
		m.Start()
		c.Leader()
		reshareThatEnds(t, c, m, "some sub-shares", func(fsm.CeremonyID) bool { return clustertest.ReadFile(m.Config.Memory, "shares/2-1") != nil })
		if row := clustertest.Reshare(t, c, node.CeremonyOptions{}); row.Outcome != fsm.OutcomeSuccess {
			t.Fatalf("the next reshare: %s: %s", row.Outcome, row.Detail)
		}
		clustertest.AwaitOnlyShares(c, clustertest.AwaitProven(t, c, 2))
	})
}

// A node reports that its record of reports is damaged, and recommends a reshare. After
// that it has one share, like the others.
func TestADamagedRecordOfReportsIsSaid(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.AwaitDevices(c)
		m := c.Follower()
		m.Crash()
		clustertest.WriteFile(m.Config.Memory, "reported", []byte("\n1m1\n"))
		m.Start()
		c.Eventually("it is said", func() bool {
			return clustertest.HasWarning(t, c, m, "on this node", `"reported" was damaged`, "nodectl cluster change --reshare")
		})
		if row := clustertest.Reshare(t, c, node.CeremonyOptions{}); row.Outcome != fsm.OutcomeSuccess {
			t.Fatalf("%s: %s", row.Outcome, row.Detail)
		}
		clustertest.AwaitOnlyShares(c, clustertest.AwaitProven(t, c, 2))
		clustertest.RemoveFile(m.Config.Memory, "reported-damaged")
		if why := m.Distrust(); len(why) > 0 {
			t.Errorf("it was looked after: %v", why)
		}
	})
}

// After a restore that had no evidence of a sharing, the members give its number to another one.
// A node that has reported on the first sharing keeps its share of it, and says what to do.
func TestANumberThatIsGivenAgainAfterARestore(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.AwaitDevices(c)
		file := clustertest.Backup(t, c)
		away := c.Follower()
		rest := clustertest.Others(c, away)
		for _, share := range []string{"shares/2-1", "shares/3-1"} {
			reshareThatEnds(t, c, away, "gathered", func(id fsm.CeremonyID) bool {
				row, _ := c.Leader().View().Ceremony(id)
				return len(row.Reports) > 0
			})
			c.Eventually("the others have dropped their shares", func() bool {
				return len(clustertest.FileNames(rest[0].Config.Memory, "shares/"))+len(clustertest.FileNames(rest[1].Config.Memory, "shares/")) == 2
			})
			if clustertest.ReadFile(away.Config.Memory, share) == nil {
				t.Fatalf("%s is gone, though it was reported", share)
			}
		}
		virtualtime.Sleep(5 * time.Second)
		clustertest.LoseLogs(c)
		hidden := map[string][]byte{}
		for _, name := range []string{"shares/2-1", "shares/3-1", "reported"} {
			hidden[name] = clustertest.ReadFile(away.Config.Memory, name)
			clustertest.RemoveFile(away.Config.Memory, name)
		}
		clustertest.RestoreAll(t, c, c.Members, file, operator.Restore{AcceptLoss: true})
		away.Close()
		for name, content := range hidden {
			clustertest.WriteFile(away.Config.Memory, name, content)
		}
		away.Start()
		virtualtime.Sleep(15 * time.Second)
		clustertest.AwaitDevices(c)

		former := clustertest.ReadFile(away.Config.Memory, "shares/3-1")
		row := clustertest.Reshare(t, c, node.CeremonyOptions{})
		if row.Outcome != fsm.OutcomeFailed || !strings.Contains(row.Detail, "reshare without "+away.Name) {
			t.Errorf("%s: %s", row.Outcome, row.Detail)
		}
		if string(clustertest.ReadFile(away.Config.Memory, "shares/3-1")) != string(former) {
			t.Error("a share on which others may rely was replaced")
		}
		for _, holders := range [][]dkek.NodeID{{rest[0].ID(), rest[1].ID()}, {rest[0].ID(), rest[1].ID(), away.ID()}} {
			if row := clustertest.Reshare(t, c, node.CeremonyOptions{Holders: holders}); row.Outcome != fsm.OutcomeSuccess {
				t.Fatalf("the recommended reshare with holders %v: %s: %s", holders, row.Outcome, row.Detail)
			}
		}
		clustertest.AwaitOnlyShares(c, clustertest.AwaitProven(t, c, 4))
	})
}
