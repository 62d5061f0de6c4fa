package ceremony_test

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func openCreate(t *testing.T, c *nodetest.Cluster, m *nodetest.Member) fsm.CeremonyID {
	t.Helper()
	opened, err := m.OpenCreate(t.Context(), node.CeremonyOptions{})
	if err != nil {
		t.Fatal(err)
	}
	return opened.ID
}

// Rows 3 to 12: a node dies at any point of a create, and it may be the leader. The ceremony
// is lost, or it succeeds if the node's part was done. Another ceremony then makes the DKEK.
func TestCrashInCreate(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for _, c := range clustertest.SampleRows(t, []struct {
		point string
		want  fsm.Outcome
	}{
		{"dealt", fsm.OutcomeLost},
		{"dealing recorded", fsm.OutcomeLost},
		{"release committed", fsm.OutcomeLost},
		{"release recorded", fsm.OutcomeLost},
		{"some sub-shares", fsm.OutcomeLost},
		{"bundle written", fsm.OutcomeLost},
		{"acknowledged", fsm.OutcomeLost},
		{"gathered", fsm.OutcomeLost},
		{"device initialised", fsm.OutcomeLost},
		{"device ready", fsm.OutcomeLost},
		{"proof committed", fsm.OutcomeSuccess},
	}) {
		t.Run("leader/"+c.point, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { crashInCreate(t, c.point, c.want, true) })
		})
		t.Run("follower/"+c.point, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { crashInCreate(t, c.point, c.want, false) })
		})
	}
}

func crashInCreate(t *testing.T, point string, want fsm.Outcome, leads bool) {
	c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
	defer traced(t, c).follow()
	victim, opener := c.Leader(), c.Follower()
	if !leads {
		victim, opener = opener, victim
	}
	s := clustertest.HoldAt(victim, point)
	id := openCreate(t, c, opener)
	c.Approve(id, 1)
	s.Kill(c, victim)
	if row := clustertest.AwaitEnd(c, id); row.Outcome != want {
		t.Fatalf("it ended as %s (%s), want %s", row.Outcome, row.Detail, want)
	}
	if want == fsm.OutcomeLost {
		c.CreateDKEK()
	}
	row, _ := c.Leader().View().ProvenSharing()
	clustertest.AwaitProven(t, c, row.Plan.Epoch)
	clustertest.AwaitOnlyShares(c, row)
}

// Row 1: a recipient dies between its entry and the ceremony request.
func TestCrashAfterPrepare(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		opener := c.Leader()
		victim := c.Follower()
		clustertest.OnFailpoint(opener.Node, func(_ context.Context, point string) error {
			if point == "prepared" {
				victim.Restart()
			}
			return nil
		})
		id := openCreate(t, c, opener)
		if row := clustertest.AwaitEnd(c, id); row.Outcome != fsm.OutcomeLost || len(row.Approvals) > 0 {
			t.Errorf("it ended as %s with %d approvals: want lost before anybody approves", row.Outcome, len(row.Approvals))
		}
	})
}

// Row 2: the ceremony does not need its opener once the ceremony request is committed.
func TestCrashOfTheOpener(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		target, opener := clustertest.BlankDevice(c, c.Follower()), c.Leader()
		opened := clustertest.OpenProvision(t, opener, node.CeremonyOptions{Node: target.ID()})
		opener.Restart()
		c.Approve(opened, 1)
		c.Done(opened)
	})
}

// A report names the shares that were combined: the node's own, and one that was released
// to it. This holds even if the process that combined them has ended. A report on other
// shares would prove something that was never tried.
func TestTheReportAfterACrashNamesTheSharesThatWereCombined(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		proven, _ := c.Leader().View().ProvenSharing()
		target := c.Members[0]
		for _, m := range c.Members {
			if m.ID() == proven.Plan.Holders[2].Node { // a wrong guess would name the first two
				target = m
			}
		}
		clustertest.BlankDevice(c, target)
		stopped := clustertest.HoldAt(target, "device ready")
		id := clustertest.OpenProvision(t, c.Leader(), node.CeremonyOptions{Node: target.ID()})
		c.Approve(id, 1)
		c.Eventually("the device is filled", func() bool { return stopped.Reached.Load() })
		target.Restart()
		row := clustertest.AwaitEnd(c, id)
		if row.Outcome != fsm.OutcomeSuccess || len(row.Reports) != 1 || len(row.Releases) != 1 {
			t.Fatalf("%s (%s), %d reports, %d releases", row.Outcome, row.Detail, len(row.Reports), len(row.Releases))
		}
		var report fsm.ReportStatement
		if err := row.Reports[0].DecodeUnverified(&report); err != nil {
			t.Fatal(err)
		}
		if !slices.Contains(report.Quorum, target.ID()) || !slices.Contains(report.Quorum, row.Releases[0].Holder) {
			t.Errorf("it names %v, and combined its own share and that of %v", report.Quorum, row.Releases[0].Holder)
		}
	})
}

// Rows 5, 6, 10, 11 and 12 for a provision. A holder that dies repeats the same release.
// A recipient that dies has lost its key, unless its device already has the DKEK.
func TestCrashInProvision(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for point, want := range clustertest.SampleCases(t, map[string]fsm.Outcome{
		"release committed":  fsm.OutcomeSuccess,
		"release recorded":   fsm.OutcomeSuccess,
		"gathered":           fsm.OutcomeLost,
		"device initialised": fsm.OutcomeLost,
		"device ready":       fsm.OutcomeSuccess,
		"proof committed":    fsm.OutcomeSuccess,
	}) {
		t.Run(point, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.Start(t, 3)
				target := clustertest.BlankDevice(c, c.Members[2])
				stops := map[*nodetest.Member]*clustertest.Hold{}
				if point == "release committed" || point == "release recorded" {
					for _, m := range c.Members[:2] {
						stops[m] = clustertest.HoldAt(m, point)
					}
				} else {
					stops[target] = clustertest.HoldAt(target, point)
				}
				id := clustertest.OpenProvision(t, c.Leader(), node.CeremonyOptions{Node: target.ID()})
				c.Approve(id, 1)
				var victim *nodetest.Member
				c.Eventually("somebody gets to: "+point, func() bool {
					for m, s := range stops {
						if s.Reached.Load() {
							victim = m
						}
					}
					return victim != nil
				})
				victim.Restart()
				row := clustertest.AwaitEnd(c, id)
				if row.Outcome != want {
					t.Fatalf("it ended as %s (%s), want %s", row.Outcome, row.Detail, want)
				}
				seen := map[dkek.NodeID]bool{}
				for _, release := range row.Releases {
					if seen[release.Holder] {
						t.Errorf("%v released twice", release.Holder)
					}
					seen[release.Holder] = true
				}
				for _, m := range c.Members[:2] {
					notes, err := m.Releases()
					count := 0
					for _, note := range notes {
						if note.Ceremony == id {
							count++
						}
					}
					if err != nil || count > 1 {
						t.Errorf("%s has %d releases on its own record: %v", m.Name, count, err)
					}
				}
				if want == fsm.OutcomeLost {
					id = clustertest.OpenProvision(t, c.Leader(), node.CeremonyOptions{Node: target.ID()})
					c.Approve(id, 1)
					c.Done(id)
				}
				proven, _ := c.Leader().View().ProvenSharing()
				if kcv := clustertest.DeviceKCV(t, target); kcv != proven.KCV {
					t.Errorf("KCV %v, want %v", kcv, proven.KCV)
				}
			})
		})
	}
}
