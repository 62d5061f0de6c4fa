package keybackup_test

import (
	"errors"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator/keybackup"
	"github.com/keycustodian/keycustodian/node/operator/keybackup/keybackuptest"
)

func TestAnotherNameCopiesNoVersionThatTheClusterHas(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Leader()
		f.Create(m, "k", hsm.AES256)
		backup := clustertest.Backup(t, f.Cluster)
		call := keybackuptest.Through(clustertest.Dial(f.Cluster, f.Operators[0], m))

		for _, options := range []keybackup.Options{{}, {Names: []string{"k"}, As: "copy"}} {
			if report, err := keybackuptest.Import(t.Context(), call, backup, options); err != nil || report.Here != 1 {
				t.Errorf("as %q: %+v, %v", options.As, report, err)
			}
		}
		if _, err := keybackuptest.Import(t.Context(), call, backup, keybackup.Options{As: "copy"}); err == nil {
			t.Error("a new name for all keys was accepted")
		}
		if _, err := m.Key(t.Context(), "copy"); !errors.Is(err, node.ErrNotFound) {
			t.Errorf("the key was copied: %v", err)
		}
	})
}
