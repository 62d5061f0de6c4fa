package members_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/transport"
)

// A running member blocks a restore even if only the backup lists it, here because it joined while the
// restoring node was down. The query does not make the restoring node admit that member.
func TestRestoreQueriesAMemberThatOnlyTheBackupLists(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		stale := c.Follower()
		stale.Crash()
		late := c.Add()
		lateKey := transport.Fingerprint(late.Fingerprint())
		file := clustertest.Backup(t, c)
		settled(c)
		options := node.RestoreOptions{AcceptLoss: true, Known: clustertest.MaxKnownIndex(t, c, c.Members)}
		plan, err := clustertest.PlanRestore(t, c, stale, file, options)
		clustertest.Must(t, err)
		approvals := clustertest.SignedBy(t, plan, c.Operators...)

		// The running member blocks a new plan, but not the plan that it has carried out itself.
		clustertest.Must(t, clustertest.Restore(t, c, late, file, plan, approvals))
		late.Start()
		s := clustertest.OpenStopped(t, c, stale)
		_, err = s.PlanRestore(t.Context(), clustertest.ReadBackup(t, file), options)
		if err == nil || !strings.Contains(err.Error(), late.Name+" is still running at") {
			t.Errorf("planning while %s runs: %v", late.Name, err)
		}
		if clustertest.StoppedOf(s).Members.Directory.IsMember(lateKey) {
			t.Errorf("%s is admitted after the query", late.Name)
		}
		clustertest.Must(t, s.Close())

		clustertest.Must(t, clustertest.Restore(t, c, stale, file, plan, approvals))
	})
}

// A member that only the backup lists may have been removed because it was stolen. Its claim to run with the
// restore therefore does not exempt a stale plan from the check of the deletion wait.
func TestAMemberThatOnlyTheBackupListsCannotVouchForAStalePlan(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		createKey(t, c, "k")
		clustertest.Must(t, c.Leader().DeleteKey(t.Context(), "k", time.Hour))
		stale := c.Follower()
		stale.Crash()
		late := c.Add()
		file := clustertest.Backup(t, c)
		settled(c)
		options := node.RestoreOptions{AcceptLoss: true, Known: clustertest.MaxKnownIndex(t, c, c.Members)}
		plan := must(clustertest.PlanRestore(t, c, late, file, options))
		approvals := clustertest.SignedBy(t, plan, c.Operators...)
		clustertest.Must(t, clustertest.Restore(t, c, late, file, plan, approvals))
		virtualtime.Sleep(fsm.DefaultDeleteWait)

		late.Start()
		err := clustertest.Restore(t, c, stale, file, plan, approvals)
		if err == nil || !strings.Contains(err.Error(), "too little time") {
			t.Errorf("restoring with the stale plan: %v", err)
		}
	})
}

// A node whose member list is older than the backup does not mistake a removed member for a new one.
func TestRestoreDoesNotReportARemovedMemberAsJoined(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		stale := c.Follower()
		removed := c.Add()
		virtualtime.Sleep(5 * time.Second) // the members store their member lists
		stale.Crash()
		operator := c.Operators[0].Public().Fingerprint()
		clustertest.Must(t, c.Leader().ProposeAs(t.Context(), operator, &fsm.MemberRemove{Node: removed.ID()}))
		<-removed.Done()
		file := clustertest.Backup(t, c)
		settled(c)

		plan, err := clustertest.PlanRestore(t, c, stale, file, node.RestoreOptions{AcceptLoss: true})
		clustertest.Must(t, err)
		if notes := strings.Join(plan.Notes, "\n"); strings.Contains(notes, "joined after the backup") {
			t.Errorf("the plan's notes are:\n%s", notes)
		}
	})
}
