package api_test

import (
	"errors"
	"fmt"
	"io"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestFetchedBackupsAreAudited(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		sink, key := withSink(f, m), f.AddFetcher()
		var b *fsm.BackupSummary
		fetch := func() error {
			return clustertest.Dial(f.Cluster, key, m).ClusterBackup(t.Context(), func(r io.Reader) (err error) {
				b, err = fsm.VerifyBackup(r)
				return err
			})
		}
		isRecorded := func() bool { return sink.has(fmt.Sprintf("backup.fetch %d offsite ok", b.Index)) }
		clustertest.Must(t, fetch())
		if !isRecorded() || m.View().BackupDigest() != b.State.BackupDigest() {
			t.Error("the download has no record, or has made another backup necessary")
		}

		clustertest.Must(t, proposeAudit(f, true))
		mend := sink.fail()
		clustertest.Must(t, fetch())
		mend()
		f.Eventually("the record arrives late", isRecorded)
		verifySinks(t, sink)

		restartWith(m)
		if err := fetch(); !errors.Is(err, &api.Error{Code: api.CodeUnavailable}) {
			t.Errorf("at a node without the required sink: %v", err)
		}
	})
}
