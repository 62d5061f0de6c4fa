package recovery

import (
	"path/filepath"
	"testing"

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
		if ids, err := readKnownRemovals(n); err != nil || len(ids) != 1 {
			t.Errorf("%s: got %v and %v, want one node ID", file, ids, err)
		}
	}
}

func TestDamagedKnownRemovalsAreReported(t *testing.T) {
	n := local.New(local.Config{Files: datadir.Dir(t.TempDir())})
	if err := n.Files().Write(knownRemovalsFile, []byte("damaged")); err != nil {
		t.Fatal(err)
	}
	if ids, err := readKnownRemovals(n); err == nil {
		t.Errorf("got %v, want an error", ids)
	}
}
