package keys_test

import (
	"fmt"
	"io/fs"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
)

// The file of the first version is missing, so each comparison of all versions tries to read it. The files of the
// next two cannot be read for a while, and then no majority commits them.
func TestOnlyFailedAttestationsAreTriedAgain(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		f := startMixed(t, 2, heldAt(10) /* stores no attestations */, 0)
		m, other := f.Members[0], f.Members[1]
		for i := range 4 {
			f.Create(m, fmt.Sprint("k", i), hsm.ECDSAP256)
		}
		virtualtime.Sleep(time.Minute)
		var files []string
		for v := range m.View().AllVersions(fsm.VersionRef{}) {
			fingerprint := fsm.FingerprintOf(v.Material.Public)
			files = append(files, fmt.Sprintf("attestations/key-%x", fingerprint[:]))
		}
		var scans atomic.Int32
		var readable atomic.Bool
		clustertest.RemoveFile(m.Config.Memory, files[0])
		clustertest.FilesOf(m.Config.Memory).OnRead(func(name string) error {
			if name == files[0] {
				scans.Add(1)
			} else if (name == files[1] || name == files[2]) && !readable.Load() {
				return fs.ErrPermission
			}
			return nil
		})
		check := func(when string, after time.Duration, wantCommitted int, wantScans int32) {
			t.Helper()
			virtualtime.Sleep(after)
			committed := 0
			for v := range m.View().AllVersions(fsm.VersionRef{}) {
				committed += len(m.View().Attestations(v.Ref()))
			}
			if n := scans.Swap(0); committed != wantCommitted || n != wantScans {
				t.Errorf("%s: %d statements after %d scans, want %d after %d", when, committed, n, wantCommitted, wantScans)
			}
		}
		for _, member := range f.Members {
			clustertest.LocalOf(member.Node).SetMaxVersionForTest(fsm.CommandVersion)
		}
		f.Eventually("the data is upgraded", func() bool { return m.View().CommandVersion() >= fsm.MinLiveVersion })
		check("after the upgrade", time.Second, 1, 1)
		check("with unreadable files", 10*time.Second, 1, 0)
		other.Crash()
		readable.Store(true)
		check("without a majority", 2*time.Minute, 1, 0)
		other.Start()
		check("with a majority", time.Minute, 3, 0)
	})
}
