package operator

import (
	"path/filepath"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/internal/cluster/clusterfile"
)

func TestNothingIsRecordedWhileAnotherProgramHasTheLock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		j := journal{folder: t.TempDir()}
		unlock := clusterfile.Lock(filepath.Join(j.folder, recordKCV))
		if swapRecord(j, recordKCV, "", "a") == nil {
			t.Error("the record was written without the lock")
		}
		unlock()
		if err := swapRecord(j, recordKCV, "", "b"); err != nil {
			t.Error(err)
		}
	})
}
