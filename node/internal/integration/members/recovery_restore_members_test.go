package members_test

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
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
		file := clustertest.Backup(t, c)
		virtualtime.Sleep(5 * time.Second)
		c.CrashAll()
		late.Start()
		r := must(clustertest.PlanRestore(t, c, []*nodetest.Member{stale}, file, operator.Restore{AcceptLoss: true}))
		if err := r.Switch(); !strings.Contains(fmt.Sprint(err), "still running at "+late.Addr()) {
			t.Errorf("restoring while %s runs: %v", late.Name, err)
		}
		if clustertest.MembersOf(stale.Node).Directory.IsMember(transport.Fingerprint(late.Fingerprint())) {
			t.Errorf("%s is admitted after the query", late.Name)
		}
	})
}

// A node whose member list is older than the backup does not mistake a removed member for a new one.
func TestRestoreWithAnOutdatedMemberList(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		stale := c.Follower()
		removed := c.Add()
		virtualtime.Sleep(5 * time.Second) // the members store their member lists
		stale.Crash()
		who := c.Operators[0].Public().Fingerprint()
		clustertest.Must(t, c.Leader().ProposeAs(t.Context(), who, &fsm.MemberRemove{Node: removed.ID()}))
		<-removed.Done()
		file := clustertest.Backup(t, c)
		settled(c)

		clustertest.RestoreAll(t, c, c.Members[:3], file, operator.Restore{AcceptLoss: true})
		if count := stale.View().Count(fsm.TableMembers); count != 3 {
			t.Errorf("%d members", count)
		}
	})
}

// Once the logs are lost, only the members' saved lists show a removal. An outdated cluster file still has the member.
func TestARestoreDoesNotReadmitAMemberWhoseRemovalWasLostWithTheLogs(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	for _, test := range []struct {
		name                     string
		isInBackup, isReinstated bool
	}{
		{name: "in the backup", isInBackup: true},
		{name: "joined after the backup"},
		{name: "reinstated", isInBackup: true, isReinstated: true},
	} {
		t.Run(test.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.Start(t, 3)
				file, signer := clustertest.Backup(t, c), c.Leader()
				gone := c.Add()
				if test.isInBackup {
					file = clustertest.Backup(t, c)
				}
				id, who := gone.ID(), c.Operators[0].Public().Fingerprint()
				virtualtime.Sleep(5 * time.Second) // the members store their member lists
				gone.Crash()                       // so that it does not know of its removal
				clustertest.Must(t, signer.ProposeAs(t.Context(), who, &fsm.MemberRemove{Node: id}))
				settled(c)

				restoreRefused(t, c, c.Members, file, "--reinstate "+gone.Name, operator.Restore{Reinstate: []string{"all"}})
				if test.isReinstated {
					request := operator.Restore{AcceptLoss: true, Reinstate: []string{gone.Name}}
					wantNote(t, clustertest.RestoreAll(t, c, c.Members, file, request), gone.Name+" is reinstated")
				} else {
					gone.Crash()
					clustertest.RestoreAll(t, c, c.Members[:3], file, operator.Restore{AcceptLoss: true})
				}
				if _, isMember := signer.View().Member(id); isMember != test.isReinstated {
					t.Errorf("%s is a member: %v", gone.Name, isMember)
				}
			})
		})
	}
}
