package keybackup_test

import (
	"bytes"
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/keybackup"
	"github.com/keycustodian/keycustodian/node/operator/keybackup/keybackuptest"
)

func TestAnImportedKeyIsNoMoreUsableThanItWasLast(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		ctx, f := t.Context(), clustertest.Start(t, 1, nodetest.Options{Operators: 2, Approvals: 2})
		approve := func(ceremony *node.CeremonyInfo, err error) {
			t.Helper()
			clustertest.Must(t, err)
			f.Approve(ceremony.ID, 2)
			f.Done(ceremony.ID)
		}
		setRule := func(approvals int) {
			approve(clustertest.OpenKeyRule(ctx, f.Leader().Node, "ruled", approvals, nil, node.CeremonyOptions{}))
		}
		empty := clustertest.Backup(t, f.Cluster)
		for _, name := range []string{"open", "disabled", "restricted", "ruled"} {
			f.Create(f.Leader(), name, hsm.ECDSAP256)
		}
		older := clustertest.Backup(t, f.Cluster)
		alice := []dkek.Fingerprint{f.Operators[0].Public().Fingerprint()}
		approve(clustertest.OpenKeyPolicy(ctx, f.Leader().Node, "restricted", fsm.KeyPolicyEdit{Clients: alice}, node.CeremonyOptions{}))
		clustertest.Must(t, clustertest.ErrOf(f.Leader().Client().KeyDisable(ctx, api.KeyRequest{Key: "disabled"})))
		f.Create(f.Leader(), "later", hsm.ECDSAP256)
		setRule(2)
		later := clustertest.ReadBackup(t, clustertest.Backup(t, f.Cluster)).Machine.State()

		clustertest.LoseLogs(f.Cluster)
		clustertest.RestoreAll(t, f.Cluster, f.Members, empty, operator.Restore{AcceptLoss: true})
		clustertest.ReplaceDevice(t, f.Cluster, f.Members[0]) // the old device has the keys in quarantine
		setRule(1)

		file, err := keybackup.Open(bytes.NewReader(older), keybackup.Options{})
		clustertest.Must(t, err)
		_, err = file.Restrict(clustertest.ReadBackup(t, older).Machine.State(), []*fsm.View{later})
		clustertest.Must(t, err)
		report, err := file.Import(ctx, keybackuptest.Through(clustertest.Dial(f.Cluster, f.Operators[0], f.Leader())))
		if !errors.Is(err, keybackup.ErrNeedsRule) || report.Imported != 3 {
			t.Fatalf("want all but the key with the weaker rule, got %+v, %v", report, err)
		}
		view := f.Leader().View()
		for name, want := range map[string]fsm.VersionState{"open": fsm.Enabled, "disabled": fsm.Disabled} {
			key, _ := view.Key(name)
			if version, _ := view.Version(key.ID, 1); version.State != want {
				t.Errorf("%s is %v, want %v", name, version.State, want)
			}
		}
		if key, _ := view.Key("restricted"); !slices.Equal(key.Policy.Clients, alice) {
			t.Errorf("the restricted key admits %v", key.Policy.Clients)
		}
	})
}

// openWithLater opens the rebuild's backup, restricted by the source's state after an operator has proposed change.
func openWithLater(t *testing.T, r rebuild, change fsm.Body) (*keybackup.File, error) {
	clustertest.Must(t, r.source.Leader().ProposeAs(t.Context(), r.source.Operators[0].Public().Fingerprint(), change))
	file, err := keybackup.Open(bytes.NewReader(r.backup), keybackup.Options{})
	clustertest.Must(t, err)
	_, err = file.Restrict(clustertest.ReadBackup(t, r.backup).Machine.State(), []*fsm.View{r.source.Leader().View()})
	return file, err
}

func TestALaterBackupCannotUseUpVersionNumbers(t *testing.T) {
	withRebuild(t, node.Policy{}, func(t *testing.T, r rebuild) {
		file, err := openWithLater(t, r, &fsm.KeyReserve{Name: "b", Through: 1_000_000})
		clustertest.Must(t, err)
		_, err = file.Import(t.Context(), r.call)
		clustertest.Must(t, err)
		if key, _ := r.Leader().View().Key("b"); key.Next() != 1_000_001 {
			t.Errorf("the next version is %d, which the later backup has reserved", key.Next())
		}
		if _, err := openWithLater(t, r, &fsm.KeyReserve{Name: "b", Through: fsm.MaxKeyVersionNumber}); err == nil {
			t.Error("a reservation of all numbers is accepted")
		}
	})
}

func TestALossThatOnlyALaterBackupRecordsIsOnlyReported(t *testing.T) {
	withRebuild(t, node.Policy{}, func(t *testing.T, r rebuild) {
		cluster, _ := r.source.Leader().View().Cluster()
		file, err := openWithLater(t, r, &fsm.DeviceLost{Serial: "later", KCV: cluster.Proven.KCV, Reason: "stolen"})
		clustertest.Must(t, err)
		report, err := file.Import(t.Context(), r.call)
		clustertest.Must(t, err)
		if !strings.Contains(strings.Join(report.Warnings, "\n"), "nodectl device retire later --lost") {
			t.Errorf("got the warnings %q", report.Warnings)
		}
		for d := range r.Leader().View().FormerDevices() {
			t.Errorf("the cluster records %+v", d)
		}
	})
}
