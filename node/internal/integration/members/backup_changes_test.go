package members_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

func (f *fixture) propose(body fsm.Body) {
	f.t.Helper()
	_, err := clustertest.LocalOf(f.Leader().Node).ProposeAsSelf(f.t.Context(), body)
	clustertest.Must(f.t, err)
}

// approveOpen approves the open ceremonies.
func (f *fixture) approveOpen() {
	for c := range f.Leader().View().Ceremonies() {
		if c.Outcome == fsm.OutcomeOpen {
			f.Approve(c.ID, 1)
		}
	}
}

func TestABackupFollowsEveryChangeWithinTwoMinutes(t *testing.T) {
	withFixture(t, 1, nodetest.Options{}, func(f *fixture) {
		m := f.Members[0]
		f.schedule(m, 1)
		scheduled := f.files("")[0]
		operator := clustertest.NewBrowser(f.t, f.Cluster, f.Operators[0].Key)
		for i, change := range []func(){
			func() { clustertest.MakeKey(f.t, m, "k") },
			func() { clustertest.Call(f.Cluster, m, api.KeyRotate, api.KeyRequest{Key: "k"}, nil) },
			func() { clustertest.AddBrowser(f.t, f.Cluster, operator, api.User) },
			func() {
				clustertest.Call(f.Cluster, m, api.ClientRemove, api.ClientRemoveRequest{Client: "a-user"}, nil)
			},
			func() {
				policy := api.Policy{Copies: 1, StaleForSeconds: 3600, DeleteAfterSeconds: 30 * 86400}
				clustertest.Call(f.Cluster, m, api.OperatorGovern, api.GovernRequest{Number: 1, Policy: &policy}, nil)
				f.approveOpen()
			},
		} {
			change()
			index := m.View().Index()
			if warning := f.warning(m); warning != "" {
				f.t.Errorf("change %d: %s", i, warning)
			}
			time.Sleep(2 * time.Minute)
			if files := f.files(""); f.newest(m).Index() < index || len(files) != 2 || files[0] != scheduled {
				f.t.Errorf("change %d at index %d: the last of %v has index %d", i, index, files, f.newest(m).Index())
			}
		}
	})
}

func TestRoutineWorkCausesNoBackup(t *testing.T) {
	testtier.Long(t)
	withFixture(t, 3, nodetest.Options{}, func(f *fixture) {
		m := f.Members[0]
		clustertest.MakeKey(f.t, m, "k")
		clustertest.MakeKey(f.t, m, "guarded")
		f.setRule("guarded")
		f.schedule(m, 0)
		time.Sleep(look)
		before := f.files("")

		clustertest.CheckSignAt(f.t, m, "k")
		f.signWithApproval("guarded")
		f.fetch(m)
		self, _ := f.Leader().View().Member(f.Leader().ID())
		health := *self.Share
		health.Index++
		f.propose(&fsm.MemberReport{Node: self.ID, ReadsTo: self.ReadsTo, Share: &health})
		if !clustertest.Hosted() {
			clustertest.Must(f.t, clustertest.TakeSnapshot(m.Node))
		}
		f.Leader().Restart()
		m.Restart()
		time.Sleep(2 * look)
		if after := f.files(""); !slices.Equal(before, after) {
			f.t.Errorf("files: %v, and before: %v", after, before)
		}
	})
}

func TestBackupsAfterChangesArePaced(t *testing.T) {
	withFixture(t, 1, nodetest.Options{}, func(f *fixture) {
		m := f.Members[0]
		f.schedule(m, 0)
		before := len(f.files(""))
		for i := range 100 {
			clustertest.MakeKey(f.t, m, fmt.Sprint("k", i))
			f.propose(&fsm.MemberReport{Node: m.ID(), ReadsTo: fsm.CommandVersion}) // wakes the scheduler
			time.Sleep(time.Second)
		}
		if written := len(f.files("")) - before; written < 3 || written > 4 {
			f.t.Errorf("%d backups in 100 seconds, want one every 30", written)
		}
	})
}

func TestABackupFollowsAProtectiveCommandAtOnce(t *testing.T) {
	withFixture(t, 2, nodetest.Options{}, func(f *fixture) {
		m := f.Follower()
		for i := range 30 {
			clustertest.MakeKey(f.t, m, fmt.Sprint("k", i))
		}
		f.schedule(m, 0)
		before := len(f.files(""))
		change := func(route string, key int) (isBackedUp bool) {
			clustertest.Call(f.Cluster, m, route, api.KeyRequest{Key: fmt.Sprint("k", key)}, nil)
			time.Sleep(250 * time.Millisecond)
			return f.newest(m).BackupDigest() == m.View().BackupDigest()
		}
		if !change(api.KeyDisable, 0) {
			f.t.Error("no backup has the disabled key")
		}
		for i := 1; i < 30; i++ {
			change(api.KeyDisable, i)
			f.propose(&fsm.MemberReport{Node: f.Leader().ID(), ReadsTo: fsm.CommandVersion}) // wakes the scheduler
		}
		time.Sleep(7 * time.Second)
		if written := len(f.files("")) - before; written > 5 || f.newest(m).BackupDigest() != m.View().BackupDigest() {
			f.t.Errorf("%d backups, want one every three seconds, and the last with all changes", written)
		}
		if change(api.KeyEnable, 0) {
			f.t.Error("an ordinary change did not wait")
		}
	})
}

func (f *fixture) signWithApproval(key string) {
	f.t.Helper()
	request := api.SignRequest{Key: key, Inputs: [][]byte{clustertest.Digest[:]}, Hash: api.SHA256}
	f.askWithApproval(api.KeySign, request)
}

// askWithApproval sends a request that needs an approval, approves it, and sends it again.
func (f *fixture) askWithApproval(route string, request any) {
	f.t.Helper()
	remote := clustertest.Dial(f.Cluster, f.Operators[0], f.Leader())
	defer remote.Close()
	if _, err := remote.Do(f.t.Context(), route, request, nil); err == nil {
		f.t.Fatalf("%s needs no approval", route)
	} else if strings.Contains(err.Error(), "dual control") {
		f.t.Errorf("the refusal cites a policy that is off: %v", err)
	}
	f.approveOpen()
	clustertest.Call(f.Cluster, f.Leader(), route, request, nil)
}

func TestANodeRetainsItsLastBackupBeforeARestore(t *testing.T) {
	clustertest.NeedsOwnRaft(t)
	withFixture(t, 1, nodetest.Options{}, func(f *fixture) {
		m := f.Members[0]
		older := clustertest.Backup(f.t, f.Cluster)
		clustertest.MakeKey(f.t, m, "given-up")
		schedule(m, node.BackupSchedule{Dir: f.dir, Every: time.Minute, Keep: 1})
		time.Sleep(look)
		clustertest.LoseLogs(f.Cluster)
		names := f.files(m.Name)
		clustertest.RestoreAll(f.t, f.Cluster, f.Members, older, operator.Restore{AcceptLoss: true})
		time.Sleep(5 * look)
		if now := f.files(m.Name); len(now) != 2 || now[0] != names[len(names)-1] {
			f.t.Errorf("the files are %v, want the last of %v and the newest", now, names)
		}
	})
}
