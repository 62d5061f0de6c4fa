package ceremony_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/keybackup"
	"github.com/keycustodian/keycustodian/node/operator/keybackup/keybackuptest"
)

// A backup of each step is restored at each later step. The rekey is never undone, and goes on from there.
func TestRestoreDuringARekey(t *testing.T) {
	testtier.Slowest(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	// The stages are: before, dealt, rewrapped, one and two devices refilled, dropped, retired.
	const rewrapped, retired = 2, 6
	var pairs [][2]int
	for restored := 1; restored <= retired; restored++ {
		for made := range restored + 1 {
			pairs = append(pairs, [2]int{made, restored})
		}
	}
	for _, pair := range clustertest.SampleRows(t, pairs) {
		made, restored := pair[0], pair[1]
		t.Run(fmt.Sprintf("%d at %d", made, restored), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := startRekeying(t, 3, nodetest.Options{})
				r.makeHardware(r.Members[0])
				file := clustertest.Backup(t, r.Cluster)
				clustertest.Reshare(t, r.Cluster, node.CeremonyOptions{}) // the first backup lacks the former sharing
				for stage := 1; stage <= restored; stage++ {
					if clustertest.RekeyStep(r.Cluster); stage == retired-1 {
						clustertest.RekeyUpTo(r.Cluster, api.RekeyRetire)
					}
					if stage == made {
						file = clustertest.Backup(t, r.Cluster)
					}
				}
				virtualtime.Sleep(5 * time.Second)
				second, _ := r.Leader().View().ProvenSharing()
				clustertest.LoseLogs(r.Cluster)
				options := operator.Restore{AcceptLoss: true}
				if restored == retired && made < rewrapped {
					if _, err := clustertest.PlanRestore(t, r.Cluster, r.Members, file, options); err == nil || !strings.Contains(err.Error(), "retired") {
						t.Errorf("a backup of the retired DKEK: %v", err)
					}
					return
				}
				clustertest.RestoreAll(t, r.Cluster, r.Members, file, options)
				r.keysWork()
				virtualtime.Sleep(5 * time.Second)
				if now, _ := r.Leader().View().ProvenSharing(); now.KCV != second.KCV || r.Leader().View().RewrapDue() != (made < rewrapped) {
					t.Errorf("the DKEK is %v, and was %v: %+v", now.KCV, second.KCV, clustertest.RekeyStatus(r.Cluster))
				}
				r.finish()
			})
		})
	}
}

// A restore leaves keys of both DKEKs in the devices. Each can be adopted, and none gets a blob under the former DKEK that had none.
func TestAdoptionDuringARekey(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 3, nodetest.Options{})
		file := clustertest.Backup(t, r.Cluster)
		r.Create(r.Leader(), "earlier", hsm.ECDSAP256)
		clustertest.AwaitCopies(t, r.Cluster, r.Leader(), 3, "earlier")
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRefill)
		clustertest.RekeyStep(r.Cluster)
		clustertest.RekeyStep(r.Cluster)
		r.Create(r.Members[0], "later", hsm.ECDSAP256)
		clustertest.LoseLogs(r.Cluster)
		clustertest.RestoreAll(t, r.Cluster, r.Members, file, operator.Restore{AcceptLoss: true})
		r.keysWork()
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRefill)
		for name, m := range map[string]*nodetest.Member{"later": r.Members[0], "earlier": r.Members[2]} {
			operator, err := clustertest.CallerOf(m.Node, r.Operators[0].Public().Fingerprint())
			clustertest.Must(t, err)
			aside := clustertest.ObjectSummary(m.Node).Quarantined
			for _, object := range aside {
				if object.Label == name+"@1" {
					_, err = clustertest.KeysOf(m.Node).Adopt(t.Context(), operator, object.Slot, name)
					clustertest.Must(t, err)
					clustertest.Must(t, clustertest.ErrOf(m.Client().KeyEnable(t.Context(), api.KeyRequest{Key: name})))
				}
			}
		}
		virtualtime.Sleep(time.Second)
		if now := clustertest.RekeyStatus(r.Cluster); now.Step != api.RekeyRewrap || now.NotRewrapped != 1 {
			t.Errorf("after an adoption under the former DKEK: %+v", now)
		}
		r.finish()
		clustertest.CheckSignAt(t, r.Members[0], "earlier")
		clustertest.CheckSignAt(t, r.Members[2], "later")
	})
}

// The restore of a survivor keeps both shares and every key. If too few former shares are left for the rewrap, status says so.
func TestASurvivorIsRestoredDuringARekey(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 3, nodetest.Options{})
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRewrap)
		virtualtime.Sleep(time.Minute)
		r.CrashAll()
		m := r.Members[0]
		wantText(t, fmt.Sprint(clustertest.RestoreSurvivors(t, r.Cluster, m)), "too few DKEK shares")
		r.Members = r.Members[:1]
		r.keysWork()
		if _, said := clustertest.StatusOn(r.Cluster, m, api.TopicLost); !strings.Contains(said, "the keys cannot be rewrapped") {
			t.Errorf("status warns: %s", said)
		}
		if shares := clustertest.FileNames(m.Config.Memory, "shares/"); len(shares) != 2 {
			t.Errorf("its shares: %v", shares)
		}
	})
}

// After such a restore, a refilled device may have the last usable copy of a key. It does not evict that for a new one.
func TestNoKeyIsEvictedThatWouldNotComeBack(t *testing.T) {
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 1, nodetest.Options{Slots: 4})
		file, m := clustertest.Backup(t, r.Cluster), r.Members[0]
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRetire)
		clustertest.LoseLogs(r.Cluster)
		clustertest.RestoreAll(t, r.Cluster, r.Members, file, operator.Restore{AcceptLoss: true})
		r.keysWork()
		for i := range 6 {
			virtualtime.Sleep(time.Second)
			r.Create(m, fmt.Sprint("new-", i), hsm.ECDSAP256)
		}
		clustertest.Must(t, r.use(m.Node))
	})
}

// A node that starts from an old snapshot says that it lacks its share of what was then the former DKEK.
func TestAnOldSnapshotDamagesNoFormerShare(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 4, nodetest.Options{})
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRetire)
		late := r.Members[3]
		clustertest.Must(t, clustertest.TakeSnapshot(late.Node))
		clustertest.RekeyUpTo(r.Cluster, api.RekeyDone)
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRewrap)
		for _, m := range r.Members[1:] {
			m.Crash()
		}
		virtualtime.Sleep(time.Minute) // no leader is left that could bring it up to date
		clustertest.ForgetCommits(late)
		late.Start()
		virtualtime.Sleep(time.Minute)
		if former, _ := r.Members[0].View().FormerSharing(); late.View().Index() >= former.Proven {
			t.Fatal("the node has caught up")
		}
		status := clustertest.StatusOnSocket(t.Context(), r.Members[0].Node)
		if !slices.Contains(status.DKEK.Rekey.FormerHolders, late.Name) {
			t.Errorf("%+v", status.DKEK.Rekey)
		}
	})
}

// A former share that cannot be read does not count: not in the status, not for a removal, and not for a new device.
func TestAFormerShareIsLost(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 3, nodetest.Options{})
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRewrap)
		file, m := clustertest.Backup(t, r.Cluster), r.Members[0]
		clustertest.WriteFile(r.Members[2].Config.Memory, clustertest.ShareFileName(1, 1), []byte("damaged"))
		r.Members[2].Restart()
		virtualtime.Sleep(time.Minute)
		if status, _ := clustertest.StatusOn(r.Cluster, m, api.TopicRekey); status.CanLose.Shares != 0 || len(status.DKEK.Rekey.FormerHolders) != 2 {
			t.Errorf("%+v, %+v", status.CanLose, status.DKEK.Rekey)
		}
		if err := m.Leave(t.Context(), "not needed"); err == nil || !strings.Contains(err.Error(), "rewrap the keys first") {
			t.Errorf("a holder that is needed leaves: %v", err)
		}
		clustertest.BlankDevice(r.Cluster, m)
		r.Members[1].Crash()
		virtualtime.Sleep(time.Minute)
		if status, _ := clustertest.StatusOn(r.Cluster, m, api.TopicRekey); status.Restore.Possible {
			t.Errorf("%+v", status.Restore)
		}
		if _, err := clustertest.CeremoniesOf(m.Node).OpenProvision(t.Context(), node.CeremonyOptions{}); err == nil ||
			!strings.Contains(clustertest.WithHint(err), "--new-dkek") {
			t.Errorf("a blank device: %v", err)
		}
		r.CrashAll()
		survivors := []*nodetest.Member{m, r.Members[2]} // they have enough shares only of the new DKEK
		_, err := clustertest.PlanRestore(t, r.Cluster, survivors, file, operator.Restore{})
		wantText(t, fmt.Sprint(err), "too few DKEK shares")
	})
}

// The backup records a share as damaged, which was repaired afterwards.
func TestARestoreCountsAFormerShareThatWasRepaired(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 3, nodetest.Options{})
		holder, name := r.Members[2], clustertest.ShareFileName(1, 1)
		startWith := func(share []byte) {
			clustertest.WriteFile(holder.Config.Memory, name, share)
			holder.Restart()
			virtualtime.Sleep(time.Minute)
		}
		intact := clustertest.ReadFile(holder.Config.Memory, name)
		startWith([]byte("damaged"))
		file := clustertest.Backup(t, r.Cluster)
		startWith(intact)
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRewrap)
		clustertest.LoseLogs(r.Cluster)
		r.Members = []*nodetest.Member{r.Members[0], holder}
		review := clustertest.RestoreAll(t, r.Cluster, r.Members, file, operator.Restore{AcceptLoss: true})
		if strings.Contains(fmt.Sprint(review), "too few DKEK shares") {
			t.Errorf("the review is %q", review)
		}
		virtualtime.Sleep(time.Minute)
		if holders := clustertest.RekeyStatus(r.Cluster).FormerHolders; len(holders) != 2 {
			t.Errorf("the holders of the former DKEK are %q", holders)
		}
	})
}

// A backup from the middle of a rekey goes into a new cluster with either DKEK. A key without a blob under that DKEK is named.
func TestImportOfABackupFromARekey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 1, nodetest.Options{})
		former := r.exportDKEK()[0]
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRefill)
		present, pause := r.exportDKEK()[0], clustertest.PauseAt(r.Leader(), "proof committed")
		clustertest.OpenRekeyStep(r.Cluster)
		var file []byte
		pause.RunAndResume(r.Cluster, func() { // the drop waits for the end of this refill
			r.AwaitDevice(r.Leader())
			r.Eventually("a key is made", func() bool {
				_, err := r.Leader().CreateKey(t.Context(), node.KeySpec{Name: "new", Type: hsm.ECDSAP256})
				return err == nil
			})
			file = clustertest.Backup(t, r.Cluster)
		})
		for share, want := range map[*dkek.Secret]int{former: 2, present: 3} {
			next, call := rebuild(t, []*dkek.Secret{share})
			report, err := keybackuptest.Import(t.Context(), call, file, keybackup.Options{})
			if err != nil || report.Imported != want || len(report.LeftOut) != 3-want {
				t.Errorf("%+v, %v, want %d keys", report, err, want)
			}
			clustertest.Must(t, r.use(next.Leader().Node))
		}
	})
}
