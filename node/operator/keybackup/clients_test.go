package keybackup_test

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/keybackup"
	"github.com/keycustodian/keycustodian/node/operator/keybackup/keybackuptest"
)

func TestAnImportAdmitsNoOtherClientToAVersion(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		importFrom := func(file []byte) (keybackup.Report, error) {
			call := keybackuptest.Through(clustertest.Dial(f.Cluster, f.Operators[0], f.Leader()))
			return keybackuptest.Import(t.Context(), call, file, keybackup.Options{})
		}
		alice := f.Operators[0].Public().Fingerprint().String()
		restrict := func() {
			op := operator.New(f.OperatorConfig(0))
			defer op.Close()
			ceremony, err := op.SetKeyPolicy(t.Context(), api.KeySetRequest{Key: "payroll", Clients: []string{alice}})
			clustertest.Must(t, err)
			_, err = op.Wait(t.Context(), ceremony)
			clustertest.Must(t, err)
		}

		empty := clustertest.Backup(t, f.Cluster)
		f.Create(f.Leader(), "payroll", hsm.ECDSAP256)
		older := clustertest.Backup(t, f.Cluster)
		restrict()
		clustertest.Call(f.Cluster, f.Leader(), api.KeyRotate, api.KeyRequest{Key: "payroll"}, nil)
		newer := clustertest.Backup(t, f.Cluster)
		clustertest.LoseLogs(f.Cluster)
		clustertest.RestoreAll(t, f.Cluster, f.Members, empty, operator.Restore{AcceptLoss: true})
		clustertest.ReplaceDevice(t, f.Cluster, f.Members[0]) // the old device has the key in quarantine
		if _, err := importFrom(older); err != nil {
			t.Fatal(err)
		}

		report, err := importFrom(newer)
		if !errors.Is(err, keybackup.ErrNeedsRestriction) || report.Imported != 0 || len(report.LeftOut) != 1 ||
			!strings.Contains(report.LeftOut[0].Why, "nodectl key set payroll --client "+alice) {
			t.Fatalf("into the unrestricted key: %+v, %v", report, err)
		}
		restrict()
		if report, err := importFrom(newer); err != nil || report.Imported != 1 {
			t.Errorf("into the restricted key: %+v, %v", report, err)
		}
	})
}
