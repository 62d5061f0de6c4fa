package members_test

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A survivor that missed the removal of an operator and a new key learns of both from an off-site backup.
func TestARecoveryCarriesOverOperatorsFromABackup(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Operators: 3, Approvals: 2})
		survivor, stolen := c.Members[0], c.Operators[2]
		survivor.Crash()
		virtualtime.Sleep(15 * time.Second)
		(&undoneRemoval{Cluster: c, t: t}).govern(api.GovernRequest{Remove: []string{stolen.Public().Name}})
		clustertest.MakeKey(t, c.Leader(), "payroll")
		survivor.Config.Backups.Dir = t.TempDir()
		offsite := filepath.Join(survivor.Config.Backups.Dir, "offsite.backup")
		clustertest.Must(t, os.WriteFile(offsite, clustertest.Backup(t, c), 0o600))
		c.CrashAll(c.Members[1:]...)

		s := clustertest.OpenStopped(t, c, survivor)
		plan := must(s.PlanRecovery(t.Context(), node.RecoverOptions{Lost: []string{c.Members[1].Name, c.Members[2].Name}}))
		wantNote(t, plan.Notes, "this node has missed a change of the operators")
		wantNote(t, plan.Notes, "payroll@1")
		if want := []string{"nodectl key import-backup " + offsite + " payroll"}; !slices.Equal(plan.Commands, want) {
			t.Errorf("the commands are %q, want %q", plan.Commands, want)
		}

		if err := s.Recover(t.Context(), plan, clustertest.SignedBy(t, plan, c.Operators[0], stolen)); err == nil {
			t.Fatal("the removed operator's signature was accepted")
		}
		approvals := clustertest.SignedBy(t, plan, c.Operators[:2]...)
		stripped := *plan
		stripped.Later = nil
		if err := s.Recover(t.Context(), &stripped, approvals); err == nil {
			t.Fatal("the plan was carried out without its change of operators")
		}
		for range 2 {
			clustertest.Must(t, s.Recover(t.Context(), plan, approvals))
		}
		clustertest.Must(t, s.Close())

		survivor.Start()
		virtualtime.Sleep(30 * time.Second)
		cluster, _ := survivor.View().Cluster()
		for _, set := range []fsm.OperatorSet{cluster.Operators, clustertest.Pinned(survivor.Node)} {
			if _, isOperator := set.Find(stolen.Public().Fingerprint()); isOperator {
				t.Errorf("the removed operator is back in set %d", set.Number)
			}
		}
	})
}

// A node whose log is still readable names the later changes to keys without any other backup.
func TestARestoreComparesWithTheOldLog(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c, file := clustertest.StartBackedUp(t)
		clustertest.Call(c, c.Leader(), api.KeyDisable, api.KeyRequest{Key: "k-0"}, nil)
		clustertest.MakeKey(t, c.Leader(), "later")
		virtualtime.Sleep(time.Second)
		c.CrashAll()

		plan := must(clustertest.PlanRestore(t, c, c.Members[0], file, node.RestoreOptions{AcceptLoss: true}))
		wantNote(t, plan.Notes, "later@1")
		want := []string{"nodectl device quarantine adopt later@1", "nodectl key disable k-0@1"}
		if !slices.Equal(plan.Commands, want) {
			t.Errorf("the commands are %q, want %q", plan.Commands, want)
		}

		// A member that knows more than the planner adds its own findings.
		clustertest.LoseLog(c.Members[0].Config.Memory)
		plan = must(clustertest.PlanRestore(t, c, c.Members[0], file, node.RestoreOptions{AcceptLoss: true}))
		wantNote(t, plan.Notes, "this node no longer has its previous state")
		s := clustertest.OpenStopped(t, c, c.Members[1])
		defer s.Close()
		wantNote(t, s.NotesOn(plan, clustertest.ReadBackup(t, file)), "nodectl key disable k-0@1")
	})
}
