package local

import (
	"log/slog"
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/state"
)

// The sample is from the second incarnation.
func TestReleasedTimeFileIsRead(t *testing.T) {
	files, err := filepath.Glob("../../../testdata/released/*/files/*-time")
	if err != nil || len(files) == 0 {
		t.Fatalf("no release has this sample: %v", err)
	}
	for _, file := range files {
		n := New(Config{Files: datadir.Dir(filepath.Dir(file)), Logger: slog.New(slog.DiscardHandler)})
		n.LoadTimeFile(&Membership{State: state.New(dkek.ClusterID{})})
		if got := n.clocks.record.Load(); got.Incarnation != 2 || got.Latest == 0 {
			t.Errorf("%s: got %+v, want a time in incarnation 2", file, got)
		}
	}
}
