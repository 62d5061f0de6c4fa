package recovery

import (
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Only releases from 0.6.0 on have this sample, which records the removal of one member.
func TestReleasedKnownRemovalsAreRead(t *testing.T) {
	files, err := filepath.Glob("../../../testdata/released/*/files/known-removals")
	if err != nil {
		t.Fatal(err)
	}
	for _, file := range files {
		n := local.New(local.Config{Files: datadir.Dir(filepath.Dir(file))})
		var ids []dkek.NodeID
		if err := readCBORFile(n, removalsFile, &ids); err != nil || len(ids) != 1 {
			t.Errorf("%s: got %v and error %v, want one node ID", file, ids, err)
		}
	}
}
