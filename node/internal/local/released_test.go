package local

import (
	"log/slog"
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/node/internal/datadir"
)

// The sample records the expiry of a client and the delay of one deletion, in the second incarnation.
func TestReleasedAgreedTimeIsRead(t *testing.T) {
	files, err := filepath.Glob("../../../testdata/released/*/files/" + timeFile)
	if err != nil || len(files) == 0 {
		t.Fatalf("no release has this sample: %v", err)
	}
	for _, file := range files {
		n := New(Config{Files: datadir.Dir(filepath.Dir(file)), Logger: slog.New(slog.DiscardHandler)})
		n.LoadTimeFile()
		got := n.clocks.history.record.Load()
		if got.Incarnation != 2 || got.Expiry == 0 || len(got.Delays) != 1 {
			t.Fatalf("%s: got %+v, want an expiry and one delay in incarnation 2", file, got)
		}
		if delay := (DeletionDelays{got.Delays}).Of(got.Delays[0].First); delay <= 0 {
			t.Errorf("%s: the deletion is delayed by %d ms", file, delay)
		}
	}
}
