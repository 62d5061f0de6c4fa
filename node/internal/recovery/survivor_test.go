package recovery

import (
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/internal/state"
)

func TestAReplayStopsAtAnEntryThatStopsNodes(t *testing.T) {
	fatal := &tolerantMachine{State: state.New(dkek.ClusterID{})}
	panicking := &tolerantMachine{State: new(state.State)}
	for _, index := range []uint64{5, 4, 6} { // an entry that is out of order is fatal
		for _, m := range []*tolerantMachine{fatal, panicking} {
			if _, err := m.Apply(index, nil); err != nil {
				t.Fatal(err)
			}
		}
	}
	if fatal.failedIndex != 4 || fatal.AppliedIndex() != 5 || panicking.failedIndex != 5 {
		t.Errorf("applied %d; the errors are %v and %v", fatal.AppliedIndex(), fatal.err, panicking.err)
	}
}
