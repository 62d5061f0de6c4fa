package members_test

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// missJoin stops the second of three members, and adds one that then leads. It may replace the first.
func missJoin(t *testing.T, c *nodetest.Cluster, replace bool) (away, old, joined *nodetest.Member) {
	t.Helper()
	away, old = c.Members[1], c.Members[2]
	virtualtime.Sleep(time.Second)
	away.Close()
	joined = c.Add()
	if gone := c.Members[0]; replace {
		remove := &fsm.MemberRemove{Node: gone.ID()}
		clustertest.Must(t, old.ProposeAs(t.Context(), c.Operators[0].Public().Fingerprint(), remove))
		virtualtime.Sleep(5 * time.Second)
		gone.Crash()
	}
	makeLeader(c, joined)
	return away, old, joined
}

func makeLeader(c *nodetest.Cluster, m *nodetest.Member) {
	for c.Leader() != m {
		c.Leader().Restart()
	}
}

func TestAMemberCatchesUpThatMissedTheLeadersJoin(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	for name, tc := range map[string]struct{ replace, rotate bool }{
		"added": {}, "added, new keys": {rotate: true}, "replaced": {replace: true}, "replaced, new keys": {true, true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
				away, old, joined := missJoin(t, c, tc.replace)
				if tc.rotate {
					for _, m := range []*nodetest.Member{joined, old} {
						_, err := clustertest.MembersOf(m.Node).RotateNodeKey(t.Context())
						clustertest.Must(t, err)
					}
				}
				away.Start()
				c.Eventually("it catches up", func() bool { return away.View().Index() >= joined.View().Index() })
				if joined.Leads() == tc.replace {
					t.Errorf("%s leads: the leader must change only if too few members can name it", c.Leader().Name)
				}
			})
		})
	}
}

func TestAMemberThatRefusesTheLeaderCausesFewElections(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		away, old, joined := missJoin(t, c, true)
		if virtualtime.Sleep(time.Minute); !joined.Leads() {
			t.Fatal("a member that is down caused an election")
		}
		c.Network.Partition(away.Host, old.Host)
		away.Start()
		c.Eventually("the older member leads", old.Leads)
		makeLeader(c, joined)
		if virtualtime.Sleep(time.Minute); !joined.Leads() {
			t.Error("the leadership was transferred again at once")
		}
	})
}

func TestTheStatusDoesNotCountAMemberThatCannotCatchUp(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	for name, snapshot := range map[string]bool{"no state": false, "an old state": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.Start(t, 3)
				clustertest.MakeKeys(t, c.Leader(), "k", 1)
				if snapshot {
					clustertest.Must(t, clustertest.TakeSnapshot(c.Members[1].Node))
				}
				away, old, joined := missJoin(t, c, false)
				want := func(counts bool) {
					t.Helper()
					st, warnings := clustertest.StatusOn(c, old, api.TopicUnready)
					works := slices.Contains(st.KeyClasses[0].Nodes, away.ID().String())
					if can := st.CanLose; (can.Voters == 1) != counts || (can.Shares == 1) != counts || works != counts ||
						!counts && !strings.Contains(warnings, away.Name) {
						t.Errorf("want counted=%v: can lose %+v, device works: %v, warnings %q", counts, can, works, warnings)
					}
				}
				c.Network.Partition(away.Host, joined.Host)
				away.Start()
				virtualtime.Sleep(time.Second) // the status reuses a recent report, which may be from before the start
				want(false)
				began := time.Now()
				if clustertest.LocalOf(old.Node).RefreshReports(t.Context(), old.View()); time.Since(began) > 100*time.Millisecond {
					t.Errorf("each read of a key waits %s for that member", time.Since(began))
				}
				c.Network.HealAll()
				c.Eventually("it catches up", func() bool { return away.View().Index() >= joined.View().Index() })
				want(true)
				virtualtime.Sleep(time.Second)
				away.Restart()
				want(true)
			})
		})
	}
}

// A member that does not reach the leader gets no new keys and has no vote, although it answers the other members.
func TestTheStatusDoesNotCountAMemberWithoutALeader(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		leader, away := c.Leader(), c.Follower()
		asked := c.Members[slices.IndexFunc(c.Members, func(m *nodetest.Member) bool { return m != leader && m != away })]
		want := func(counts bool) {
			t.Helper()
			virtualtime.Sleep(2 * local.QuorumTimeout)
			st, warnings := clustertest.StatusOn(c, asked, api.TopicUnready)
			works := slices.Contains(st.KeyClasses[0].Nodes, away.ID().String())
			if (st.CanLose.Voters == 1) != counts || works != counts || strings.Contains(warnings, away.Name) == counts {
				t.Errorf("want counted=%v: can lose %+v, device works: %v, warnings %q", counts, st.CanLose, works, warnings)
			}
		}
		c.Network.Partition(away.Host, leader.Host)
		clustertest.MakeKeys(t, leader, "k", 1)
		want(false)
		c.Network.HealAll()
		c.Eventually("it catches up", func() bool { return away.View().Index() >= leader.View().Index() })
		want(true)
	})
}

// Release 0.4.0 reads up to command version 11, and refuses a report with a field that it does not know.
func TestAReportNamesALostQuorum(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := startAt(t, fsm.MinLiveVersion)
		leader, away := c.Leader(), c.Follower()
		at := slices.IndexFunc(c.Members, func(m *nodetest.Member) bool { return m != leader && m != away })
		asked := clustertest.LocalOf(c.Members[at].Node)
		c.Network.Partition(away.Host, leader.Host)
		virtualtime.Sleep(2 * local.QuorumTimeout)
		asked.RefreshReports(t.Context(), asked.View())
		if report := asked.MemberStatus(away.ID()); !report.NoQuorum {
			t.Errorf("the report is %+v", report)
		}
	})
}
