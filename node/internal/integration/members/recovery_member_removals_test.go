package members_test

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/recovery"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// The plan is made at a member that was cut off during the removal, and that received only the restored state.
func TestAResumeLearnsOfRemovalsFromOtherMembers(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 4, nodetest.Options{Hosted: true})
		leader := c.Leader()
		followers := clustertest.Others(c, leader)
		planner, stolen, witness := followers[0], followers[1], followers[2]
		stolenID, restore := stolen.ID(), backUpHost(t, c)
		createKey(t, c, "lost")
		virtualtime.Sleep(5 * time.Second)
		c.Network.Isolate(planner.Host)
		clustertest.Must(t, leader.Embedder.Raft.RemoveServer(raft.ServerID(stolen.Name), 0, 0).Error())
		stolen.Crash()
		virtualtime.Sleep(time.Minute)
		clustertest.Call(c, leader, api.MemberRemove, api.MemberRemoveRequest{Node: stolen.Name, AcceptLoss: true}, nil)
		virtualtime.Sleep(time.Second)
		restore()
		c.Network.HealAll()
		virtualtime.Sleep(time.Minute)
		if _, knows := planner.View().Removed(stolenID); knows {
			t.Fatal("the planning member knows of the removal itself")
		}

		// The witnesses also remember the removal without their copy of the state.
		for _, m := range []*nodetest.Member{witness, leader} {
			m.Close()
			clustertest.ForgetCommits(m)
			m.Start()
			virtualtime.Sleep(time.Minute)
		}
		plan, err := planner.PlanNewIncarnation(t.Context(), "")
		clustertest.Must(t, err)
		_, statement, err := node.ParseRecoveryPlan(must(plan.Encode()))
		clustertest.Must(t, err)
		if !slices.Equal(statement.Lost, []dkek.NodeID{stolenID}) {
			t.Fatalf("the plan declares %v lost: %q", statement.Lost, plan.Notes)
		}
		wantNote(t, plan.Notes, "according to")
		clustertest.Must(t, planner.BeginIncarnation(t.Context(), plan, clustertest.SignedBy(t, plan, c.Operators...)))
		if count := planner.View().Count(fsm.TableMembers); count != 3 {
			t.Errorf("%d members after the resume", count)
		}
	})
}

func TestAResumeWarnsIfNoMajorityReportsRemovals(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, _ := startHosts(t)
		restore := backUpHost(t, c)
		createKey(t, c, "lost")
		others := clustertest.Others(c, c.Leader())
		refuseMethod(t, others[0], recovery.MethodRemovals)
		notes := resume(t, c, restore).Notes
		if !slices.Contains(notes, others[0].Name+" did not report which members were removed after the backup") {
			t.Errorf("with a majority: %q", notes)
		}
		refuseMethod(t, others[1], recovery.MethodRemovals)
		wantNote(t, resume(t, c, restore).Notes, "WARNING: "+others[0].Name+", "+others[1].Name+" did not report")
		createKey(t, c, "after")
	})
}

func TestAResumeWarnsOfARemovalThatOnlyAnotherMemberReports(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, _ := startHosts(t)
		restore := backUpHost(t, c)
		createKey(t, c, "lost")
		others := clustertest.Others(c, c.Leader())
		liar, honest := others[0], others[1]
		lie := func(context.Context, *fsm.Member, local.Empty) ([]dkek.NodeID, error) {
			return []dkek.NodeID{honest.ID()}, nil
		}
		local.Handle(clustertest.LocalOf(liar.Node), recovery.MethodRemovals, lie)
		planner := c.Leader()
		restore()
		plan, err := planner.PlanNewIncarnation(t.Context(), "")
		clustertest.Must(t, err)
		wantNote(t, plan.Notes, "WARNING: only "+liar.Name+" reports that "+honest.Name+" was removed")
	})
}
