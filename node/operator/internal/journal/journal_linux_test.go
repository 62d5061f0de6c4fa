package journal

import (
	"path/filepath"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
)

func TestNothingIsRecordedWhileAnotherProgramHasTheLock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		j := Journal{dir: t.TempDir()}
		unlock := clusterfile.Lock(filepath.Join(j.dir, RecordKCV))
		if CompareAndSwap(j, RecordKCV, "", "a") == nil {
			t.Error("the record was written without the lock")
		}
		unlock()
		if err := CompareAndSwap(j, RecordKCV, "", "b"); err != nil {
			t.Error(err)
		}
	})
}
