package ceremony_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/keybackup"
	"github.com/keycustodian/keycustodian/node/operator/keybackup/keybackuptest"
)

func wantText(t *testing.T, text string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(text, part) {
			t.Errorf("it does not say %q: %s", part, text)
		}
	}
}

// keptFiles are the share files that people have, by the check value of their DKEK.
type keptFiles map[string][]*dkek.Secret

// export gives people files of the DKEK in force.
func (r *rekeying) export(kept keptFiles) {
	opened, err := clustertest.CeremoniesOf(r.Leader().Node).OpenDKEKExport(r.t.Context(), node.CeremonyOptions{})
	clustertest.Must(r.t, err)
	r.Approve(opened.ID, 1)
	kcv := opened.Terms.Source.KCV.String()
	for _, m := range r.Members {
		if slices.Contains(opened.Terms.Quorum, m.ID()) {
			_, share := clustertest.ExportShare(r.Cluster, m)
			clustertest.ConfirmWritten(r.Cluster, m, opened.ID)
			kept[kcv] = append(kept[kcv], share)
		}
	}
	r.Done(opened.ID)
}

// rebuild imports share files and a backup into a new cluster, and uses the keys there.
func (r *rekeying) rebuild(files []*dkek.Secret, backup []byte) {
	next := nodetest.StartWith(r.t, 1, nodetest.Options{Blank: true})
	m := next.Leader()
	id := clustertest.OpenImport(r.t, m, clustertest.KCVOfShares(r.t, files...), clustertest.ImportPart(m, len(files)))
	next.Approve(id, 1)
	clustertest.EnterShares(next, m, files...)
	next.Done(id)
	clustertest.AwaitDevices(next)
	call := keybackuptest.Through(clustertest.Dial(next, next.Operators[0], m))
	_, err := keybackuptest.Import(r.t.Context(), call, backup, keybackup.Options{})
	clustertest.Must(r.t, errors.Join(err, r.use(m.Node)))
}

// Two of three nodes are lost at a step of a rekey. Everything gives the same advice, and following it brings the keys back.
func TestTheAdviceBringsTheKeysBack(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	for _, row := range clustertest.SampleRows(t, []struct {
		step     string
		newFiles bool
		way      api.RecoveryWay
	}{
		{api.RekeyRewrap, true, api.ByRebuild},
		{api.RekeyRefill, false, api.ByRebuild},
		{api.RekeyRefill, true, api.ByReshare},
		{api.RekeyRetire, false, api.ByRebuild},
	}) {
		t.Run(fmt.Sprint(row), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r, kept := startRekeying(t, 3, nodetest.Options{}), keptFiles{}
				r.export(kept)
				backup, m := clustertest.Backup(t, r.Cluster), r.Members[0]
				if clustertest.RekeyUpTo(r.Cluster, row.step); row.newFiles {
					r.export(kept)
				}
				virtualtime.Sleep(5 * time.Second)
				r.CrashAll()
				wantText(t, fmt.Sprint(clustertest.RestoreSurvivors(t, r.Cluster, m)), "follow the advice of nodectl cluster status")
				r.Members = r.Members[:1]
				r.keysWork()

				status, warning := clustertest.StatusOn(r.Cluster, r.Leader(), api.TopicLost)
				advice := status.DKEK.Recovery.Advice
				if status.DKEK.Recovery.Way != row.way {
					t.Fatalf("%+v", status.DKEK.Recovery)
				}
				_, refusal := clustertest.CeremoniesOf(m.Node).OpenReshare(t.Context(), node.CeremonyOptions{})
				for _, text := range []string{warning, status.DKEK.Rekey.Todo, fmt.Sprint(refusal), fmt.Sprint(r.check().Obstacles)} {
					wantText(t, text, advice)
				}

				if row.way == api.ByRebuild {
					if wantText(t, advice, r.first.String()); strings.Contains(advice, "make a backup now") {
						backup = clustertest.Backup(t, r.Cluster)
					}
					r.rebuild(kept[r.first.String()], backup)
					return
				}
				opened, err := clustertest.CeremoniesOf(m.Node).OpenReshareFromFiles(t.Context(), []ceremony.ImportPart{clustertest.ImportPart(m, 2)},
					node.CeremonyOptions{})
				clustertest.Must(t, err)
				r.Approve(opened.ID, 1)
				clustertest.EnterShares(r.Cluster, m, kept[status.DKEK.KCV]...)
				r.Done(opened.ID)
				clustertest.ReplaceDevice(t, r.Cluster, m)
				r.keysWork()
			})
		})
	}
}

// The newest backup was made after the rewrap, but of a state that a restore had taken back to before it.
func TestABackupBetweenTwoRestoresNeedsTheFormerDKEK(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		r, kept := startRekeying(t, 1, nodetest.Options{}), keptFiles{}
		r.export(kept)
		restore := func(file []byte) {
			clustertest.LoseLogs(r.Cluster)
			clustertest.RestoreAll(t, r.Cluster, r.Members, file, operator.Restore{AcceptLoss: true})
		}
		before := clustertest.Backup(t, r.Cluster)
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRefill)
		r.export(kept)
		rewrapped := clustertest.Backup(t, r.Cluster)
		restore(before)
		newest := clustertest.Backup(t, r.Cluster)
		restore(rewrapped)
		status, _ := clustertest.StatusOn(r.Cluster, r.Leader(), api.TopicEscrow)
		r.rebuild(kept[status.DKEK.Recovery.RebuildKCV], newest)
	})
}

func TestTheStatusNamesTheFilesThatOpenTheNewestBackup(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r, kept := startRekeying(t, 1, nodetest.Options{}), keptFiles{}
		r.export(kept)
		backup := clustertest.Backup(t, r.Cluster)
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRefill)
		r.export(kept)
		status, warning := clustertest.StatusOn(r.Cluster, r.Leader(), api.TopicEscrow)
		wantText(t, warning, "no known backup can be restored", "keep any files of the former DKEK")
		wantText(t, fmt.Sprint(status.Backup.Before), "the keys were wrapped under the new DKEK")
		r.rebuild(kept[status.DKEK.Recovery.RebuildKCV], backup)

		backup = clustertest.Backup(t, r.Cluster)
		status, warning = clustertest.StatusOn(r.Cluster, r.Leader(), api.TopicEscrow)
		if warning != "" || status.Backup.Before != nil || status.DKEK.Recovery.RebuildKCV != status.DKEK.KCV {
			t.Fatalf("after a new backup: %q, %+v, %+v", warning, status.Backup, status.DKEK.Recovery)
		}
		r.rebuild(kept[status.DKEK.KCV], backup)
	})
}

// A rekey without a backup and a new escrow is possible through the routes, and each step says what is missing.
func TestApproversAreToldWhatIsUnwise(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 1, nodetest.Options{})
		m := r.Leader()
		r.export(keptFiles{})
		wantText(t, fmt.Sprint(r.check().Warnings), "stops before step 3")
		var opened api.Ceremony
		approve := func(warnings ...string) {
			t.Helper()
			var shown api.Ceremony
			clustertest.Call(r.Cluster, m, api.CeremonyShow, api.CeremonyQuery{ID: opened.ID}, &shown)
			wantText(t, fmt.Sprint(opened.Warnings), warnings...)
			wantText(t, fmt.Sprint(shown.Warnings), warnings...)
			o, err := fsm.ParseCeremonyRequest(opened.Open)
			clustertest.Must(t, err)
			r.Approve(o.Ceremony, 1)
			r.Done(o.Ceremony)
			virtualtime.Sleep(5 * time.Second)
			opened = api.Ceremony{}
		}
		clustertest.Call(r.Cluster, m, api.DKEKRekey, api.RekeyRequest{Step: api.RekeyDeal}, &opened)
		approve("no backup from before the rekey", "stops before step 3")
		clustertest.Call(r.Cluster, m, api.DKEKRekey, api.RekeyRequest{Step: api.RekeyRewrap}, &opened)
		approve("no backup from before the rekey")
		wantText(t, clustertest.RekeyStatus(r.Cluster).Todo, "no key can be created", "needs an escrow")
		clustertest.Call(r.Cluster, m, api.DeviceReplace, api.ReplaceRequest{Node: m.Name}, &opened)
		approve("only the former DKEK has escrow")
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRetire)
		clustertest.Call(r.Cluster, m, api.DKEKReshare, api.ReshareRequest{Retire: r.first.String()}, &opened)
		approve("only the former DKEK has escrow", "no known backup can be restored")
	})
}
