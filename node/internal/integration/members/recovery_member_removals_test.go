package members_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// One member was cut off during the removal, and has received only the host's restored state.
func TestAHostedRestoreLearnsOfRemovalsFromOtherMembers(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 4, nodetest.Options{Hosted: true})
		leader := c.Leader()
		followers := clustertest.Others(c, leader)
		unaware, stolen, witness := followers[0], followers[1], followers[2]
		stolenID, restore := stolen.ID(), backUpHost(t, c)
		createKey(t, c, "lost")
		virtualtime.Sleep(5 * time.Second)
		c.Network.Isolate(unaware.Host)
		clustertest.Must(t, leader.Embedder.Raft.RemoveServer(raft.ServerID(stolen.Name), 0, 0).Error())
		stolen.Crash()
		virtualtime.Sleep(time.Minute)
		clustertest.Call(c, leader, api.MemberRemove, api.MemberRemoveRequest{Node: stolen.Name, AcceptLoss: true}, nil)
		virtualtime.Sleep(time.Second)
		restore()
		c.Network.HealAll()
		virtualtime.Sleep(time.Minute)
		if _, knows := unaware.View().Removed(stolenID); knows {
			t.Fatal("the member that was cut off knows of the removal itself")
		}

		// The witnesses also remember the removal without their copy of the state.
		for _, m := range []*nodetest.Member{witness, leader} {
			m.Close()
			clustertest.ForgetCommits(m)
			m.Start()
			virtualtime.Sleep(time.Minute)
		}
		clustertest.RestoreHosted(t, c, operator.Restore{})
		if _, isRemoved := unaware.View().Removed(stolenID); !isRemoved || unaware.View().Count(fsm.TableMembers) != 3 {
			t.Errorf("%d members after the restore", unaware.View().Count(fsm.TableMembers))
		}
	})
}

// The members that do not respond may be the only ones that know of a removal.
func TestAHostedRestoreRequiresAMajorityToRespond(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, _ := startHosts(t)
		restore := backUpHost(t, c)
		createKey(t, c, "lost")
		restore()
		others := clustertest.Others(c, c.Leader())
		others[0].Crash()
		r, err := clustertest.PlanHostedRestore(t, c, operator.Restore{AcceptLoss: true})
		clustertest.Must(t, err)
		wantNote(t, r.Review(), others[0].Name+" does not respond")
		others[1].Crash()
		_, err = clustertest.PlanHostedRestore(t, c, operator.Restore{AcceptLoss: true})
		if err == nil || !strings.Contains(err.Error(), "only 1 of 3 members respond") {
			t.Errorf("without a majority: %v", err)
		}
	})
}

// The file is not signed, so it removes no member by itself.
func TestARemovalInAnOldFileStopsARestore(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, _ := startHosts(t)
		restore := backUpHost(t, c)
		createKey(t, c, "lost")
		reporter, accused := c.Members[0], c.Members[1]
		content := must(local.WireEncoder.Marshal([]dkek.NodeID{accused.ID()}))
		clustertest.WriteFile(reporter.Config.Memory, "known-removals", content)
		restore()
		_, err := clustertest.PlanHostedRestore(t, c, operator.Restore{})
		if err == nil || !strings.Contains(err.Error(), reporter.Name) || !strings.Contains(err.Error(), accused.Name) {
			t.Fatalf("want a refusal that names both members, got %v", err)
		}
		review := clustertest.RestoreHosted(t, c, operator.Restore{Reinstate: []string{accused.Name}})
		wantNote(t, review, accused.Name+" is reinstated")
	})
}
