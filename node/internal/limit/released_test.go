package limit

import (
	"path/filepath"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/localtest"
)

// The uses that a released version has counted still count. The clock stands before the time of
// the file, so that they never expire.
func TestReleasedCountsAreRead(t *testing.T) {
	files, err := filepath.Glob("../../../testdata/released/*/files/" + countsFile)
	if err != nil || len(files) == 0 {
		t.Fatalf("no released version has any: %v", err)
	}
	for _, file := range files {
		n := localtest.NewWith(t, local.Config{Files: datadir.Dir(filepath.Dir(file)), Clock: func() time.Time { return began }})
		l := &Limiter{node: n, ledger: newLedger()}
		if err := l.load(); err != nil {
			t.Fatal(err)
		}
		var uses uint64
		for _, c := range l.ledger.changes(CountsRequest{}, maxPageSize, time.Now()).Counts {
			uses += c.Uses
		}
		if uses != 2 {
			t.Errorf("%s has %d uses", file, uses)
		}
	}
}
