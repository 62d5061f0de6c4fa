package members_test

import (
	"bytes"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/system/machine"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/backup"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// fetch fetches a backup as a remote operator, and confirms it.
func (f *fixture) fetch(m *nodetest.Member) []byte {
	f.t.Helper()
	return f.fetchAs(f.Operators[0], m)
}

func (f *fixture) fetchAs(who *nodetest.Operator, m *nodetest.Member) []byte {
	f.t.Helper()
	remote := clustertest.Dial(f.Cluster, who, m)
	defer remote.Close()
	var file []byte
	_, err := remote.Do(client.WithBackupConfirmation(f.t.Context()), api.ClusterBackup, nil, &file)
	clustertest.Must(f.t, err)
	b := clustertest.ReadBackup(f.t, file)
	_, err = remote.ClusterBackupConfirm(f.t.Context(), api.BackupConfirmRequest{Index: b.Index, At: time.UnixMilli(b.Time)})
	clustertest.Must(f.t, err)
	return file
}

func (f *fixture) wantBehind(m *nodetest.Member, file []byte, want bool) {
	f.t.Helper()
	summary, err := fsm.VerifyBackup(bytes.NewReader(file))
	clustertest.Must(f.t, err)
	var check api.BackupCheck
	clustertest.Call(f.Cluster, m, api.ClusterBackupCheck, api.BackupCheckRequest{Digest: summary.State.BackupDigest().String()}, &check)
	if check.Behind != want {
		f.t.Errorf("behind is %v at %s", check.Behind, m.Name)
	}
}

func (f *fixture) status(m *nodetest.Member) api.Status {
	status, _ := clustertest.StatusOn(f.Cluster, m, api.TopicBackup)
	return status
}

func (f *fixture) wantLoss(m *nodetest.Member, versions, changes int) *api.Offsite {
	f.t.Helper()
	loss := f.status(m).Offsite
	if loss.At.IsZero() || loss.Versions != versions || loss.Changes != changes || loss.Since.IsZero() != (versions+changes == 0) {
		f.t.Errorf("%s reports %+v, want %d versions and %d changes", m.Name, loss, versions, changes)
	}
	return loss
}

func TestStatusReportsWhatALossOfAllNodesWouldLose(t *testing.T) {
	testtier.Long(t)
	withFixture(t, 3, nodetest.Options{}, func(f *fixture) {
		sender, other := f.Members[0], f.Members[1]
		clustertest.MakeKey(f.t, sender, "old")
		f.schedule(sender, 0)
		f.wantBehind(other, clustertest.Backup(f.t, f.Cluster), true)
		if loss := f.status(other).Offsite; !loss.At.IsZero() || loss.Versions != 1 {
			f.t.Errorf("with only scheduled and unconfirmed backups: %+v", loss)
		}
		first := f.fetch(sender)
		f.wantBehind(other, first, false)
		f.wantLoss(other, 0, 0)

		time.Sleep(look)
		began := time.Now().Truncate(time.Second)
		f.setRule("root")
		clustertest.MakeKeys(f.t, sender, "k", 5)
		sender.Crash()
		other.Restart()
		f.Members[2].Restart()
		time.Sleep(look)
		if loss := f.wantLoss(other, 5, 1); loss.Since.Sub(began).Abs() > time.Second || loss.AtLeast {
			f.t.Errorf("%+v, want it since %v", loss, began)
		}
		browser := clustertest.NewBrowser(f.t, f.Cluster, f.Operators[0].Key)
		for _, want := range []string{"missing_versions 5\n", "missing_changes 1\n", "lag_seconds 6"} {
			if !strings.Contains(string(browser.Get(other, "/metrics").Body), "\nkeycustodian_offsite_"+want) {
				f.t.Errorf("the metrics lack %q", want)
			}
		}
		f.wantBehind(other, f.fetch(other), false)
		f.wantBehind(other, first, true)
		clustertest.WantCode(f.t, browser.Post(other, "/v1/cluster/backup/check", api.BackupCheckRequest{Digest: "00"}), api.CodeBadRequest)
	})
}

func TestALateFetcherMakesTheProtectionBad(t *testing.T) {
	testtier.Slowest(t)
	withFixture(t, 2, nodetest.Options{}, func(f *fixture) {
		m := f.Members[0]
		clustertest.MakeKey(f.t, m, "any")
		f.schedule(m, 0)
		time.Sleep(16 * time.Minute)
		clustertest.WantProtection(f.Cluster, m, api.ProtectionBackups, api.ProtectionGood, 0)
		vault := f.addFetcher("vault")
		f.fetchAs(vault, m)
		time.Sleep(16 * time.Minute)
		f.schedule(f.Members[1], 0) // a change of settings has no audit record
		f.wantLoss(m, 0, 1)
		clustertest.WantProtection(f.Cluster, m, api.ProtectionBackups, api.ProtectionGood, 0)
		time.Sleep(16 * time.Minute)
		clustertest.WantProtection(f.Cluster, m, api.ProtectionBackups, api.ProtectionBad, 0)
		f.fetchAs(vault, m)
		clustertest.WantProtection(f.Cluster, m, api.ProtectionBackups, api.ProtectionGood, 0)
	})
}

func TestOffsiteLossAfterARestore(t *testing.T) {
	clustertest.NeedsOwnRaft(t)
	withFixture(t, 1, nodetest.Options{}, func(f *fixture) {
		m := f.Members[0]
		time.Sleep(look)
		older := f.fetch(m)
		clustertest.MakeKey(f.t, m, "given-up")
		newer := f.fetch(m)
		clustertest.LoseLogs(f.Cluster)
		clustertest.RestoreAll(f.t, f.Cluster, f.Members, older, operator.Restore{AcceptLoss: true})
		time.Sleep(look)
		clustertest.MakeKey(f.t, m, "later")
		f.wantLoss(m, 1, 1)
		backups := backup.New(clustertest.LocalOf(m.Node), backup.Schedule{}, m.Host)
		// The restore of a host's log lowers the index, and can lower the incarnation.
		for _, incarnation := range []uint64{1, m.View().Incarnation() + 1} {
			clustertest.Must(f.t, backup.SetOffsitePositionForTest(backups, incarnation, m.View().Index()+100))
			if loss := backups.OffsiteStatus(m.View(), 1); loss.Since.IsZero() || !loss.AtLeast {
				f.t.Errorf("with a higher index of incarnation %d: %+v", incarnation, loss)
			}
		}
		f.wantBehind(m, newer, true)
		f.fetch(m)
		f.wantLoss(m, 0, 0)
	})
}

func TestOffsiteLossOutlastsTheAuditRecords(t *testing.T) {
	testtier.Long(t)
	withFixture(t, 1, nodetest.Options{}, func(f *fixture) {
		m := f.Members[0]
		f.fetch(m)
		clustertest.MakeKey(f.t, m, "k")
		for i := range fsm.MaxAuditRecords {
			f.propose(&fsm.KeyLabels{Name: "k", Labels: []fsm.Label{{Key: "n", Value: fmt.Sprint(i)}}})
		}
		if loss := f.wantLoss(m, 1, fsm.MaxAuditRecords); !loss.AtLeast {
			f.t.Errorf("the count is presented as complete: %+v", loss)
		}
	})
}

// Backups continue while a cluster cannot leave a low command version.
func TestOffsiteLossAtOlderCommandVersions(t *testing.T) {
	testtier.Long(t)
	for _, version := range []uint64{6, fsm.MinLiveVersion} {
		t.Run(fmt.Sprint(version), func(t *testing.T) {
			options := nodetest.Options{Configure: func(m *nodetest.Member) { m.Config.Memory.ReadUpTo(version) }}
			withFixture(t, 2, options, func(f *fixture) {
				time.Sleep(look)
				file := f.fetch(f.Members[0])
				f.wantBehind(f.Members[1], file, false)
				clustertest.MakeKey(f.t, f.Members[0], "k")
				f.wantBehind(f.Members[1], file, true)
				f.wantLoss(f.Members[1], 1, 0)
			})
		})
	}
}

func TestABackupOnAMembersMachineIsNotOffsite(t *testing.T) {
	withFixture(t, 3, nodetest.Options{}, func(f *fixture) {
		m, neighbour := f.Members[0], f.Members[1]
		clustertest.MakeKey(f.t, m, "release")
		neighbour.Close()
		neighbour.Config.MachineID = machine.ID() // that of the test's clients
		neighbour.Start()
		wantNoBackup := func(when string, sender *nodetest.Member) {
			f.Leader()
			f.fetch(sender)
			if loss := f.status(sender).Offsite; !loss.At.IsZero() || loss.Versions != 1 {
				f.t.Errorf("%s: %+v", when, loss)
			}
			if newest := f.status(sender).Backup; newest == nil || time.Since(newest.At) > time.Minute {
				f.t.Errorf("%s: the newest backup is %+v", when, newest)
			}
		}
		wantNoBackup("on the sender's machine", neighbour)
		wantNoBackup("on another member's machine", m)
		neighbour.Close()
		m.Restart()
		wantNoBackup("on the machine of a member that is down", m)

		neighbour.Config.MachineID = "another"
		neighbour.Start()
		f.fetch(m)
		f.wantLoss(m, 0, 0)
	})
}

// Release 0.8.0 does not report its machine, so its downloads may be on a member's.
func TestABackupOnAnUnknownMachineIsNotOffsite(t *testing.T) {
	withFixture(t, 1, nodetest.Options{}, func(f *fixture) {
		m := f.Members[0]
		clustertest.MakeKey(f.t, m, "release")
		fetchAnonymously := func(who *nodetest.Operator) api.BackupCheckRequest {
			var file []byte
			remote := clustertest.Dial(f.Cluster, who, m)
			defer remote.Close()
			_, err := remote.Do(client.WithBackupConfirmation(f.t.Context()), api.ClusterBackup, nil, &file)
			clustertest.Must(f.t, err)
			b := clustertest.ReadBackup(f.t, file)
			confirmation := api.BackupConfirmRequest{Index: b.Index, At: time.UnixMilli(b.Time)}
			clustertest.NewBrowser(f.t, f.Cluster, who.Key).Post(m, "/v1/cluster/backup/confirm", confirmation)
			if loss := f.status(m).Offsite; !loss.At.IsZero() || loss.Versions != 1 || loss.StoredBy == "" || loss.Overdue {
				f.t.Errorf("got %+v", loss)
			}
			return api.BackupCheckRequest{Digest: m.View().BackupDigest().String()}
		}
		fetchAnonymously(f.Operators[0])

		vault := f.addFetcher("vault")
		time.Sleep(overdue)
		check := fetchAnonymously(vault)
		if body := clustertest.NewBrowser(f.t, f.Cluster, vault.Key).Post(m, "/v1/cluster/backup/check", check).Body; !bytes.Contains(body, []byte("false")) {
			f.t.Errorf("the old fetcher must download again in vain: %s", body)
		}
		upgraded := clustertest.Dial(f.Cluster, vault, m)
		defer upgraded.Close()
		if result, err := upgraded.ClusterBackupCheck(f.t.Context(), check); err != nil || !result.Behind {
			f.t.Errorf("the upgraded fetcher is not told to download again: %v", err)
		}
		time.Sleep(time.Second)
		f.fetchAs(vault, m)
		m.Restart()
		f.Leader()
		f.wantLoss(m, 0, 0)
	})
}

func TestAWrongClockDoesNotHideAStoppedFetcher(t *testing.T) {
	var offset atomic.Int64
	now := func(int) time.Time { return time.Now().Add(time.Duration(offset.Load())) }
	withFixture(t, 1, nodetest.Options{Now: now}, func(f *fixture) {
		m := f.Members[0]
		f.fetchAs(f.addFetcher("vault"), m)
		offset.Store(int64(10 * 365 * 24 * time.Hour))
		time.Sleep(look)
		clustertest.MakeKey(f.t, m, "k")
		offset.Store(0)
		time.Sleep(overdue)
		if loss := f.status(m).Offsite; !loss.Overdue {
			f.t.Errorf("got %+v", loss)
		}
	})
}
